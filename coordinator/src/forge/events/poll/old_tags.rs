//! Keeps a poll from starting runs for a repository's history.
//!
//! `git push --tags` to a new or moved repository adds a tag for every past version, and a release
//! workflow must not publish those versions again. GitHub prevents that by sending no webhook for
//! more than three tags, which also drops the tags of a monorepo's release. A monorepo's tags share
//! a commit or point to recent commits. A poll therefore ignores a tag only if many commits were
//! tagged at once and the tag's commit is old.

use std::collections::BTreeSet;

use steading_base::now_ms;
use steading_core::HeadUpdate;

use crate::forge::events::RepositoryLink;
use crate::forge::events::forge_client::RepositoryInfo;

/// The age up to which a commit is recent, in milliseconds.
const AGE_MAX_MS: u64 = 86_400_000;

/// Tags on up to this many commits start runs regardless of the age of the commits.
const UNCHECKED_COMMITS_MAX: usize = 3;

/// The date of a commit takes one request. If more commits are tagged, all of them count as old.
const CHECKED_COMMITS_MAX: usize = 100;

/// Removes and returns the changes to tags that must start no runs.
pub(crate) async fn take_old_tags(
    link: &RepositoryLink,
    found: &RepositoryInfo,
    news: &mut Vec<HeadUpdate>,
) -> anyhow::Result<Vec<HeadUpdate>> {
    let commits = news.iter().filter(|it| is_tag(it)).map(|it| it.after.clone());
    let mut old = BTreeSet::from_iter(commits);
    if old.len() <= UNCHECKED_COMMITS_MAX {
        return Ok(Vec::new());
    }
    if old.len() <= CHECKED_COMMITS_MAX {
        for commit in old.clone() {
            let committed_ms = link.api.committed_ms(found, &commit).await?;
            if committed_ms.is_some_and(|ms| now_ms().saturating_sub(ms) <= AGE_MAX_MS) {
                old.remove(&commit);
            }
        }
    }
    let tags = Vec::from_iter(news.extract_if(.., |it| is_tag(it) && old.contains(&it.after)));
    if !tags.is_empty() {
        let (repository, tags) = (link.name.as_str(), tags.len());
        tracing::warn!(repository, tags, "ignoring tags that were pushed in bulk");
    }
    Ok(tags)
}

pub(crate) fn is_tag(moved: &HeadUpdate) -> bool {
    moved.head.starts_with("refs/tags/")
}
