//! The supervisor's directory. Whatever appears in it under its final name is complete and synced, so a power cut
//! leaves the old state or the new one.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, symlink},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use opamp::InstanceUid;
use prost::Message;
use sha2::{Digest as _, Sha256};

/// The official supervisor keeps the instance UID under the same key in a file with the same name.
const UID_FILE: &str = "persistent_state.yaml";
const RENDITIONS: &str = "configs";
const CURRENT_LINK: &str = "current";
const PACKAGES: &str = "packages";

/// A value that has its own file.
pub trait Stored: Message + Default {
    const FILE: &'static str;
}

/// The directory, locked for this process.
pub struct Storage {
    root: PathBuf,
    _lock: File,
}

/// Where a package is, and where it is on its way there.
#[derive(Clone)]
pub struct PackagePlaces {
    pub directory: PathBuf,
    /// The hash of the executable in the directory.
    pub checksum: PathBuf,
    pub download: PathBuf,
    /// The same for all packages.
    pub unpacking: PathBuf,
}

/// Why the directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot use the directory {}; set storage.directory to one that this user can write", .0.display())]
    Io(PathBuf, #[source] io::Error),
    #[error("another supervisor uses the directory {}; give each its own storage.directory", .0.display())]
    Locked(PathBuf),
}

impl Storage {
    /// Creates and locks the directory. If it exists, this needs no free space.
    pub fn open(root: &Path) -> Result<Self, OpenError> {
        let unusable = |error| OpenError::Io(root.into(), error);
        create_directory(root).map_err(unusable)?;
        let lock = File::open(root).map_err(unusable)?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { root: root.into(), _lock: lock }),
            Err(fs::TryLockError::WouldBlock) => Err(OpenError::Locked(root.into())),
            Err(fs::TryLockError::Error(error)) => Err(unusable(error)),
        }
    }

    pub fn read_uid(&self) -> Option<InstanceUid> {
        let state: serde_json::Value = crate::yaml::read(&fs::read_to_string(self.root.join(UID_FILE)).ok()?).ok()?;
        InstanceUid::from_name(state["instance_id"].as_str()?)
    }

    pub fn write_uid(&self, uid: InstanceUid) -> io::Result<()> {
        self.replace(UID_FILE, format!("instance_id: {uid}\n").as_bytes())
    }

    pub fn read<T: Stored>(&self) -> T {
        read(&self.root)
    }

    /// Protobuf does not notice a changed byte or a missing end, so the file begins with the hash of the rest.
    pub fn write<T: Stored>(&self, value: &T) -> io::Result<()> {
        let encoded = value.encode_to_vec();
        self.replace(T::FILE, &[&Sha256::digest(&encoded)[..], &encoded].concat())
    }

    fn replace(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let temporary = self.root.join(format!("{name}.new"));
        let result = write_synced(&temporary, content).and_then(|()| rename_synced(&temporary, &self.root.join(name)));
        result.inspect_err(|_| remove(&temporary))
    }

    pub fn rendition(&self, id: &str) -> PathBuf {
        rendition_directory(&self.root, id)
    }

    /// Stores the files of a rendition, unless they are there already.
    pub fn write_rendition(&self, id: &str, files: &BTreeMap<String, Bytes>) -> io::Result<()> {
        let directory = self.rendition(id);
        if files.iter().all(|(name, content)| fs::read(directory.join(name)).is_ok_and(|found| found == *content)) {
            return Ok(());
        }
        let temporary = directory.with_extension("new");
        let write = || {
            remove(&temporary);
            create_directory(&temporary)?;
            files.iter().try_for_each(|(name, content)| write_synced(&temporary.join(name), content))?;
            File::open(&temporary)?.sync_all()?;
            remove(&directory);
            rename_synced(&temporary, &directory)
        };
        write().inspect_err(|_| remove(&temporary))
    }

    /// Lets one path lead to this rendition, for an agent that reloads. Returns that path.
    pub fn link_rendition(&self, id: &str) -> io::Result<PathBuf> {
        let (link, target) = (self.root.join(CURRENT_LINK), Path::new(RENDITIONS).join(id));
        if fs::read_link(&link).is_ok_and(|found| found == target) {
            return Ok(link);
        }
        let temporary = link.with_extension("new");
        remove(&temporary);
        symlink(target, &temporary)?;
        // Each start sets the link, so it need not survive a power cut.
        fs::rename(&temporary, &link)?;
        Ok(link)
    }

    pub fn keep_renditions(&self, ids: &[&str]) {
        remove_entries(&self.root.join(RENDITIONS), |name| ids.contains(&name));
    }

    /// Returns the places of the package whose file has this hash.
    pub fn package(&self, hash: &str) -> PackagePlaces {
        let directory = self.root.join(PACKAGES).join(hash);
        let (download, unpacking) = (directory.with_extension("download"), directory.with_file_name("unpacking"));
        PackagePlaces { checksum: directory.with_extension("sha256"), directory, download, unpacking }
    }

    pub fn keep_packages(&self, hashes: &[&str]) {
        remove_entries(&self.root.join(PACKAGES), |name| hashes.iter().any(|hash| name.starts_with(hash)));
    }
}

pub fn rendition_directory(root: &Path, id: &str) -> PathBuf {
    root.join(RENDITIONS).join(id)
}

/// Returns the default if the file is lost or damaged. The server then offers its content again. It needs no lock.
pub fn read<T: Stored>(root: &Path) -> T {
    let content = match fs::read(root.join(T::FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return T::default(),
        content => content,
    };
    content.and_then(|content| decode(&content)).unwrap_or_else(|error| {
        tracing::warn!("Ignoring the file {}: {error}", T::FILE);
        T::default()
    })
}

fn decode<T: Stored>(content: &[u8]) -> io::Result<T> {
    match content.split_at_checked(Sha256::output_size()) {
        Some((hash, encoded)) if *hash == Sha256::digest(encoded)[..] => Ok(T::decode(encoded)?),
        Some(_) | None => Err(io::Error::other("it is damaged")),
    }
}

/// Creates a directory and its parents, for this user only, so that they survive a power cut.
pub fn create_directory(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let Some(parent) = path.parent() else { return Ok(()) };
    create_directory(parent)?;
    DirBuilder::new().mode(0o700).create(path)?;
    File::open(parent)?.sync_all()
}

pub fn write_synced(path: &Path, content: &[u8]) -> io::Result<()> {
    // A file that is left over could have another mode.
    remove(path);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

/// Renames a file or a directory, and waits until the new name is on the disk.
pub fn rename_synced(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    to.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

/// Removes a file or a directory if it exists. What stays only takes space.
pub fn remove(path: &Path) {
    let Ok(metadata) = path.symlink_metadata() else { return };
    let result = if metadata.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    if let Err(error) = result {
        tracing::warn!("Cannot remove {}: {error}", path.display());
    }
}

fn remove_entries(directory: &Path, is_kept: impl Fn(&str) -> bool) {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(|entry| !is_kept(&entry.file_name().to_string_lossy())).for_each(|entry| remove(&entry.path()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Message, PartialEq)]
    struct Note {
        #[prost(string, repeated, tag = "1")]
        lines: Vec<String>,
    }

    impl Stored for Note {
        const FILE: &'static str = "note.pb";
    }

    #[test]
    fn damaged_file_counts_as_lost() {
        let root = tempfile::tempdir().unwrap();
        let (storage, path) = (Storage::open(root.path()).unwrap(), root.path().join("note.pb"));
        let note = Note { lines: vec!["a".into(), "b".into()] };
        storage.write(&note).unwrap();
        assert_eq!(storage.read::<Note>(), note);
        let whole = fs::read(&path).unwrap();
        for length in 0..whole.len() {
            fs::write(&path, &whole[..length]).unwrap();
            assert_eq!(storage.read::<Note>(), Note::default(), "{length} bytes");
        }
    }

    #[test]
    fn damaged_rendition_is_written_again() {
        let root = tempfile::tempdir().unwrap();
        let storage = Storage::open(root.path()).unwrap();
        let files = [("a".into(), "content".into())].into();
        storage.write_rendition("id", &files).unwrap();
        fs::write(storage.rendition("id").join("a"), "").unwrap();
        storage.write_rendition("id", &files).unwrap();
        assert_eq!(fs::read(storage.link_rendition("id").unwrap().join("a")).unwrap(), b"content");
    }

    #[test]
    fn instance_uid_of_the_official_supervisor_is_kept() {
        let root = tempfile::tempdir().unwrap();
        let uid = "0193d3a4-7c2e-7f10-8a3b-5d6e7f8091a2";
        fs::write(root.path().join(UID_FILE), format!("instance_id: {uid}\nlast_remote_config_status:\n  status: 1\n"))
            .unwrap();
        assert_eq!(Storage::open(root.path()).unwrap().read_uid(), InstanceUid::from_name(uid));
    }
}
