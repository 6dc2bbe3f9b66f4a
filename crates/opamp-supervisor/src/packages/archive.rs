//! Unpacks a package's file. Only regular files and directories appear, and only inside the given directory.

use std::{
    ffi::OsStr,
    fs::{self, File, OpenOptions},
    io::{self, BufRead as _, BufReader, Read},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::{Component, Path, PathBuf},
};

use flate2::bufread::MultiGzDecoder;
use opamp::text::shorten;
use tar::{Archive, EntryType};

use super::InstallError;
use crate::storage::create_directory;

const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];

/// The beginnings of the files that Linux runs.
const EXECUTABLE_MAGIC: [&[u8]; 2] = [b"\x7fELF", b"#!"];

/// Maximum size of an archive after decompression, in bytes, and maximum number of its entries.
const UNPACKED_LIMIT: u64 = 4 << 30;
const ENTRIES_LIMIT: usize = 10_000;

/// Puts the content of a file into a new directory, and syncs it. A plain executable gets this name.
pub fn unpack(file: &Path, directory: &Path, name: &OsStr) -> Result<(), InstallError> {
    create_directory(directory)?;
    let mut reader = BufReader::new(File::open(file)?);
    let beginning = reader.fill_buf()?;
    if beginning.starts_with(GZIP_MAGIC) {
        return unpack_archive(MultiGzDecoder::new(reader).take(UNPACKED_LIMIT), directory);
    }
    if !EXECUTABLE_MAGIC.iter().any(|magic| beginning.starts_with(magic)) {
        return Err(InstallError::Format);
    }
    Ok(write_file(&mut reader, &directory.join(name), 0o700).map(drop)?)
}

fn unpack_archive(reader: impl Read, directory: &Path) -> Result<(), InstallError> {
    let invalid = |error: io::Error| InstallError::Archive(shorten(&error.to_string(), 200));
    let mut archive = Archive::new(reader);
    for (index, entry) in archive.entries().map_err(invalid)?.enumerate() {
        if index == ENTRIES_LIMIT {
            return Err(InstallError::Archive(format!("it has more than {ENTRIES_LIMIT} entries")));
        }
        let mut entry = entry.map_err(invalid)?;
        let name = entry.path().map_err(invalid)?.into_owned();
        let refuse = |what| InstallError::Archive(format!("{:?} {what}", shorten(&name.to_string_lossy(), 200)));
        if !name.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
            return Err(refuse("leads out of its directory"));
        }
        let path: PathBuf = directory.join(&name).components().collect();
        match entry.header().entry_type() {
            EntryType::Directory => create_directory(&path)?,
            EntryType::Regular => {
                let is_executable = entry.header().mode().map_err(invalid)? & 0o111 != 0;
                if write_file(&mut entry, &path, if is_executable { 0o700 } else { 0o600 })? != entry.size() {
                    return Err(refuse("is cut off"));
                }
            }
            // `git archive` writes one, with the commit as a comment.
            EntryType::XGlobalHeader => {}
            _ => return Err(refuse("is a link or a special file")),
        }
    }
    Ok(())
}

/// Returns the number of bytes.
fn write_file(content: &mut impl Read, path: &Path, mode: u32) -> io::Result<u64> {
    let parent = path.parent().unwrap_or(path);
    create_directory(parent)?;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    let length = io::copy(content, &mut file)?;
    file.sync_all()?;
    File::open(parent)?.sync_all()?;
    Ok(length)
}

/// Returns the agent's executable, relative to the directory: the one with this name, or else the only one.
pub fn find_executable(directory: &Path, name: &OsStr) -> Result<String, InstallError> {
    let mut executables = Vec::new();
    let mut directories = vec![PathBuf::new()];
    while let Some(relative) = directories.pop() {
        for entry in fs::read_dir(directory.join(&relative))? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                directories.push(relative.join(entry.file_name()));
            } else if metadata.permissions().mode() & 0o100 != 0 {
                executables.push(relative.join(entry.file_name()));
            }
        }
    }
    if executables.len() > 1 {
        executables.retain(|path| path.file_name() == Some(name));
    }
    match &executables[..] {
        [only] => Ok(only.to_string_lossy().into_owned()),
        _ => Err(InstallError::NoExecutable(name.to_string_lossy().into_owned())),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::{Compression, write::GzEncoder};

    use super::*;

    /// Writes the names as they are, which `tar::Builder` would refuse.
    fn archive(entries: &[(&str, EntryType, u32)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (name, kind, mode) in entries {
            let mut header = tar::Header::new_old();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_entry_type(*kind);
            header.set_mode(*mode);
            header.set_size(0);
            header.set_cksum();
            builder.append(&header, io::empty()).unwrap();
        }
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&builder.into_inner().unwrap()).unwrap();
        encoder.finish().unwrap()
    }

    /// Also checks that nothing appears beside the directory, and that no mode has more than the owner's bits.
    fn install(content: &[u8]) -> Result<String, String> {
        let root = tempfile::tempdir().unwrap();
        let (file, directory, name) = (root.path().join("file"), root.path().join("package"), OsStr::new("agent"));
        fs::write(&file, content).unwrap();
        let result = unpack(&file, &directory, name).and_then(|()| find_executable(&directory, name));
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 2);
        if let Ok(executable) = &result {
            assert_eq!(directory.join(executable).metadata().unwrap().permissions().mode() & 0o7777, 0o700);
        }
        result.map_err(|error| error.to_string())
    }

    #[test]
    fn finds_the_executable_by_its_name_or_as_the_only_one() {
        use EntryType::{Directory, Regular};
        for (content, expected) in [
            (b"#!/bin/sh".to_vec(), "agent"),
            (archive(&[("./", Directory, 0o755), ("./README", Regular, 0o644), ("./other", Regular, 0o4755)]), "other"),
            (archive(&[("v2/tool", Regular, 0o755), ("v2/agent", Regular, 0o755)]), "v2/agent"),
        ] {
            assert_eq!(install(&content), Ok(expected.into()));
        }
    }

    #[test]
    fn refuses_whatever_could_reach_another_place() {
        for (name, kind, expected) in [
            ("../escape", EntryType::Regular, "leads out of its directory"),
            ("a/../../escape", EntryType::Regular, "leads out of its directory"),
            ("/escape", EntryType::Regular, "leads out of its directory"),
            ("link", EntryType::Symlink, "is a link or a special file"),
            ("link", EntryType::Link, "is a link or a special file"),
            ("device", EntryType::Block, "is a link or a special file"),
            ("pipe", EntryType::Fifo, "is a link or a special file"),
        ] {
            let error = install(&archive(&[("agent", EntryType::Regular, 0o755), (name, kind, 0o755)])).unwrap_err();
            assert!(error.ends_with(expected), "{name}: {error}");
        }
    }

    #[test]
    fn refuses_a_file_without_a_clear_executable() {
        let two = archive(&[("a", EntryType::Regular, 0o755), ("b", EntryType::Regular, 0o755)]);
        for content in [b"PK\x03\x04".to_vec(), Vec::new(), two, archive(&[])] {
            assert!(install(&content).is_err());
        }
    }
}
