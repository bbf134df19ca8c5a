//! Tests how large plans are split into chunks and how names are truncated.

use steading_model::limits::truncate_utf8;

use super::*;

#[test]
fn a_large_plan_is_cut_between_keys() {
    let plan = |keys: &[(&str, u32)]| {
        let legs = keys.iter().flat_map(|(key, legs)| (0..*legs).map(move |leg| (*key, leg)));
        legs.map(|(key, leg)| NewJob { key: key.to_owned(), leg, ..failed_plan("").jobs.remove(0) })
            .collect::<Vec<_>>()
    };
    for (keys, want) in [
        (&[][..], &[][..]),
        (&[("a", 3)], &[3]),
        (&[("a", 3), ("b", 1)], &[4]),
        (&[("a", 3), ("b", 2), ("c", 2)], &[3, 4]),
        (&[("a", 4), ("b", 4)], &[4, 4]),
    ] {
        let chunks = chunk_by_key(plan(keys), 4);
        let lens: Vec<usize> = chunks.iter().map(Vec::len).collect();
        assert_eq!(lens, want, "{keys:?}");
    }
}

#[test]
fn a_name_is_cut_between_characters() {
    assert_eq!(truncate_utf8("häh", 2), "h");
    assert_eq!(truncate_utf8("häh", 3), "hä");
    assert_eq!(truncate_utf8("häh", 9), "häh");
}
