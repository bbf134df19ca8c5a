//! Splits a list of items into batches of bounded total weight.

/// Minimum number of blobs in one request for the blobs to be packed together in the object store.
/// Fewer blobs are stored as separate objects, because writing a pack takes two sequential
/// requests.
pub(crate) const PACKED_BLOBS_MIN: usize = 8;

/// Splits `all` into consecutive batches that each weigh at most `weight_max`. An item that exceeds
/// the limit gets a batch of its own.
pub(crate) fn in_batches<T>(
    all: impl IntoIterator<Item = T>,
    weight_max: u64,
    weight: impl Fn(&T) -> u64,
) -> Vec<Vec<T>> {
    let (mut batches, mut sum) = (Vec::<Vec<T>>::new(), 0_u64);
    for one in all {
        sum = sum.saturating_add(weight(&one));
        match batches.last_mut() {
            Some(batch) if sum <= weight_max => batch.push(one),
            _ => {
                sum = weight(&one);
                batches.push(vec![one]);
            }
        }
    }
    batches
}
