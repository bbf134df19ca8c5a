//! Formats autoscaled pools for `stead agents` and `stead status`.

use steading_proto::v1;

use crate::ui::text::{clean, count, duration, table};

/// Formats the pools as a table, followed by the reasons why any pool cannot grow.
pub fn as_table(pools: &v1::Pools) -> String {
    let head = ["POOL", "KIND", "SIZE", "DESIRED", "READY", "STARTING", "DRAINING", "JOBS WAITING"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for pool in &pools.pools {
        let kind = if pool.spot { "spot" } else { "on-demand" };
        let size = format!("{}-{}", pool.min, pool.max);
        let mut row = vec![clean(&pool.name).into_owned(), kind.to_owned(), size];
        let numbers = [pool.wanted, pool.ready, pool.starting, pool.draining, pool.queued];
        row.extend(numbers.map(|number| number.to_string()));
        rows.push(row);
    }
    let full = pools.pools.iter().filter(|pool| pool.beyond_max > 0 && pool.max > 0).map(|pool| {
        let (name, more) = (clean(&pool.name), count(pool.beyond_max.into(), "pod"));
        format!("pool `{name}` needs {more} more than its `steading.dev/max` allows")
    });
    let notes: String = problems(pools).into_iter().chain(full).map(|note| note + "\n").collect();
    table(&rows) + &notes
}

/// Returns one line for each pool problem that needs an operator's attention.
pub fn problems(pools: &v1::Pools) -> Vec<String> {
    let mut found = Vec::new();
    if !pools.problem.is_empty() {
        found.push(format!(
            "cannot autoscale the pools: {}; see ops/runbooks/pools.md",
            clean(&pools.problem)
        ));
    }
    for pool in &pools.pools {
        let name = clean(&pool.name);
        if !pool.refusal.is_empty() {
            found.push(format!("pool `{name}`: {}", clean(&pool.refusal)));
        }
        if pool.overdue && pool.starting > 0 {
            let (pod, since) = (clean(&pool.pending_pod), duration(pool.pending_ms));
            let mut line =
                format!("pool `{name}`: pod `{pod}` has not started an agent after {since}");
            if !pool.falls_back_to.is_empty() {
                line += &format!(" (falling back to pool `{}`)", clean(&pool.falls_back_to));
            }
            if !pool.pending_reason.is_empty() {
                line += &format!(": {}", clean(&pool.pending_reason));
            }
            found.push(line);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_explains_why_a_pool_cannot_grow() {
        let pool = v1::PoolInfo {
            name: "p".into(),
            spot: true,
            max: 3,
            wanted: 3,
            beyond_max: 2,
            ready: 1,
            starting: 2,
            queued: 16,
            pending_pod: "p-1".into(),
            pending_ms: 130_000,
            pending_reason: "0/3 nodes are available".into(),
            overdue: true,
            falls_back_to: "stays".into(),
            ..Default::default()
        };
        let mut pools = v1::Pools { pools: vec![pool], problem: String::new() };
        assert_eq!(
            as_table(&pools),
            "POOL  KIND  SIZE  DESIRED  READY  STARTING  DRAINING  JOBS WAITING\n\
             p     spot  0-3   3        1      2         0         16\n\
             pool `p`: pod `p-1` has not started an agent after 2m10s (falling back to pool `stays`): 0/3 nodes are available\n\
             pool `p` needs 2 pods more than its `steading.dev/max` allows\n"
        );
        pools.pools[0].overdue = false;
        assert_eq!(problems(&pools), [""; 0]);
    }
}
