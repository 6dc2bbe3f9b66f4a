//! Which texts of a configuration are paths, and where they lead.

use std::path::{Path, PathBuf};

/// The last words of keys whose values are paths, such as `include`, `ca_file` and `output_paths`.
const PATH_WORDS: &[&str] =
    &["dir", "directories", "directory", "dirs", "file", "filename", "files", "include", "path", "paths"];

/// Characters that make a pattern of a path.
const PATTERN_CHARACTERS: [char; 5] = ['*', '?', '[', '{', '\\'];

/// Maximum number of names in a path. The time to resolve it grows with the square.
const DEPTH_LIMIT: usize = 64;

/// Returns whether the value at these keys is a path, whatever it looks like.
fn is_key_of_path(keys: &[&str]) -> bool {
    let Some(key) = keys.last().map(|key| key.to_lowercase()) else { return false };
    let component = keys.get(1).and_then(|id| id.split('/').next()).unwrap_or_default();
    // These are parts of a URL.
    let is_of_health_check = key == "path" && component.starts_with("health");
    if is_of_health_check || key.ends_with("url_path") || key == "metrics_path" {
        return false;
    }
    // Elsewhere, `include` selects metrics and the like.
    if key == "include" {
        return keys.first() == Some(&"receivers");
    }
    key.rsplit('_').next().is_some_and(|word| PATH_WORDS.contains(&word)) || key.ends_with("file")
}

/// Returns the path that a text names. Under an unknown key, a text is a path if its first directory exists,
/// or is a pattern below the root.
pub fn named_by<'a>(text: &'a str, keys: &[&str]) -> Option<&'a str> {
    let is_stream = matches!(text, "stdout" | "stderr") && keys.last().is_some_and(|key| key.ends_with("output_paths"));
    // Patterns that exclude files, or that filter the file systems of `hostmetrics`, read nothing.
    let is_filter = matches!(keys, [_, _, "exclude"] | ["receivers", _, "scrapers", "filesystem", _, "mount_points"]);
    if text.is_empty() || is_stream || is_filter {
        return None;
    }
    if let Some(path) = ["file://", "unix://", "file:", "unix:"].iter().find_map(|scheme| text.strip_prefix(scheme)) {
        return Some(path);
    }
    if is_key_of_path(keys) {
        return Some(text);
    }
    let relative = text.trim_start_matches('/');
    let first = relative.split('/').next().filter(|first| !first.is_empty() && text.contains('/'))?;
    let first = &text[..text.len() - relative.len() + first.len()];
    let is_absolute_pattern = first.starts_with('/') && first.contains(PATTERN_CHARACTERS);
    (is_absolute_pattern || Path::new(first).exists()).then_some(text)
}

/// Returns whether everything that a path or a pattern can name is in an allowed directory, and outside of `storage`.
pub fn is_inside(text: &str, allowed: &[PathBuf], storage: &Path) -> bool {
    if text.matches('/').count() > DEPTH_LIMIT || may_be_url(text) || may_lead_upwards(text) {
        return false;
    }
    // Only the component knows how it reads the text, and each way can pass another link.
    let as_pattern: PathBuf = Path::new(text)
        .components()
        .take_while(|it| !it.as_os_str().to_string_lossy().contains(PATTERN_CHARACTERS))
        .collect();
    let as_url = text.split(['?', '#']).next().unwrap_or_default();
    let mut readings = vec![Path::new(text), Path::new(as_url), &as_pattern];
    readings.dedup();
    readings.into_iter().all(|path| leads_inside(path, allowed, storage))
}

fn leads_inside(path: &Path, allowed: &[PathBuf], storage: &Path) -> bool {
    let Some((path, storage)) = resolve(path).zip(resolve(storage)) else { return false };
    if path.starts_with(&storage) || storage.starts_with(&path) {
        return false;
    }
    allowed.iter().filter_map(|directory| resolve(directory)).any(|directory| path.starts_with(directory))
}

/// Returns whether a component that reads the text as a URL would open another file than one that reads it as a path.
/// `FILE:///etc` and `localhost/etc` look like relative paths, and `%73` is an `s`.
fn may_be_url(text: &str) -> bool {
    let is_escape = |bytes: &[u8]| bytes[0] == b'%' && bytes[1..].iter().all(u8::is_ascii_hexdigit);
    !text.starts_with('/') || text.as_bytes().windows(3).any(is_escape)
}

/// A pattern such as `{.,a}{.,b}` or `\.\.` can spell `..`.
fn may_lead_upwards(text: &str) -> bool {
    let without_pattern: String = text.chars().filter(|character| !"{},\\[]".contains(*character)).collect();
    let has_alternative_dot =
        text.contains('{') && ["{.", ",.", ".}", ".,", "/.{"].iter().any(|dot| text.contains(dot));
    without_pattern.contains("..") || has_alternative_dot
}

/// Follows the links in the part of a path that exists. Returns `None` if a link leads nowhere, because a write would
/// create its target.
fn resolve(path: &Path) -> Option<PathBuf> {
    let absolute = std::path::absolute(path).ok()?;
    let existing = absolute.ancestors().find(|ancestor| ancestor.symlink_metadata().is_ok())?;
    Some(existing.canonicalize().ok()?.join(absolute.strip_prefix(existing).ok()?))
}
