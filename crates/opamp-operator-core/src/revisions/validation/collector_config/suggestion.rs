//! Finds the name that an author has probably meant.

/// Longer names get no suggestion, because the work grows with the square of their length.
const MAX_NAME_BYTES: usize = 48;
/// Maximum number of names to compare with.
const MAX_CANDIDATES: usize = 64;

/// Returns the nearest candidate, if at most a third of the name differs from it.
pub(super) fn nearest<'a>(name: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    if name.len() > MAX_NAME_BYTES {
        return None;
    }
    let name = name.to_lowercase();
    let candidates = candidates.take(MAX_CANDIDATES).filter(|candidate| candidate.len() <= MAX_NAME_BYTES);
    let distances = candidates.map(|candidate| (strsim::osa_distance(&name, &candidate.to_lowercase()), candidate));
    let (distance, candidate) = distances.min()?;
    (distance <= name.len().max(3) / 3).then_some(candidate)
}
