//! Things in batches of a bounded weight.

/// Fewer blobs of one request are an object each in a bucket: a pack takes two requests, one after the other.
pub(crate) const PACKED_BLOBS_MIN: usize = 8;

/// Cuts `all` into batches that weigh `weight_max` at most, in their order. What weighs more is a batch alone.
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
