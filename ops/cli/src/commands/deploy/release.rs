//! `stead release`: lists, shows and downloads releases, and attaches their provenance to images.

use std::path::Path;

use steading_model::Space;
use steading_proto::json::json_of;
use steading_proto::v1;
use steading_proto::v1::promotion_client::PromotionClient;

use super::args::{Release, ReleaseCommand};
use super::print;
use crate::commands::inspect::artifacts::{download_failure, download_tree};
use crate::farm_handle::FarmHandle;
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::text::{date, row, table_with_optional_columns};

/// Runs a `stead release` subcommand.
pub(crate) async fn release(Release { verb, of }: Release) -> Result<(), Failure> {
    let farm = FarmHandle::farm(&of.coordinated).await?;
    let (named, page_size) = match &verb {
        ReleaseCommand::List { limit } => ("", *limit),
        ReleaseCommand::Show { release }
        | ReleaseCommand::Get { release, .. }
        | ReleaseCommand::Attach { release, .. } => (release.as_str(), 1),
    };
    let v1::Releases { releases, project_number } =
        releases(&farm, &of.project, named, page_size).await?;
    let it = releases.first().cloned().unwrap_or_default();
    let lines = match verb {
        ReleaseCommand::List { .. } if releases.is_empty() => {
            vec!["no releases yet; create one with a `uses: steading/release` step".to_owned()]
        }
        ReleaseCommand::List { .. } => list(&releases),
        _ if it.provenance.is_empty() => return Err(Failure::usage("no release specified")),
        ReleaseCommand::Show { .. } => show(&it),
        ReleaseCommand::Get { dir, .. } => {
            get(&farm, (Space::from_number(project_number), &it), &dir).await?
        }
        ReleaseCommand::Attach { .. } if it.image.is_empty() => {
            return Err(Failure::usage(format!("release `{}` is not an image", it.name)));
        }
        ReleaseCommand::Attach { to, .. } => {
            let image = format!("{}@{}", to.as_ref().unwrap_or(&it.image), it.digest);
            Box::pin(steading_agent::attach(&image, it.provenance.as_bytes(), &[])).await?;
            vec![format!("attached the provenance to {image}")]
        }
    };
    if of.json {
        releases.iter().try_for_each(|it| output::line(json_of(it)))
    } else {
        print(lines)
    }
}

/// Fetches the releases that match `named`, or the newest releases if `named` is empty.
pub(super) async fn releases(
    farm: &FarmHandle,
    project: &str,
    named: &str,
    page_size: u32,
) -> Result<v1::Releases, Failure> {
    let request = v1::ListReleasesRequest {
        project: project.to_owned(),
        release: named.to_owned(),
        before: 0,
        page_size,
    };
    farm.request("list the releases", &request, PromotionClient::list_releases).await
}

fn list(all: &[v1::Release]) -> Vec<String> {
    let mut rows =
        vec![row(["RELEASE", "NAME", "DIGEST", "COMMIT", "TRUST", "CREATED (UTC)", "LIVE IN"])];
    rows.extend(all.iter().map(|it| {
        row([
            &format!("release-{}", it.number),
            &it.name,
            &format!("{:.19}", it.digest),
            &format!("{:.8}", it.commit),
            &it.trust,
            &date(it.at_ms),
            &it.live.join(","),
        ])
    }));
    table_with_optional_columns(&rows, &["CREATED (UTC)", "COMMIT"])
        .lines()
        .map(str::to_owned)
        .collect()
}

fn show(it: &v1::Release) -> Vec<String> {
    let facts = [
        ("digest", it.digest.clone()),
        ("image", it.image.clone()),
        ("created", format!("{} UTC by run-{} (trust: {})", date(it.at_ms), it.run_id, it.trust)),
        ("commit", format!("{:.8} on {}: {}", it.commit, it.r#ref, it.title)),
        ("passed", it.passed.join(", ")),
        ("not passed", it.not_passed.join(", ")),
        ("live in", it.live.join(", ")),
    ];
    let facts = facts
        .into_iter()
        .filter(|it| !it.1.is_empty())
        .map(|(name, it)| format!("  {name:10} {it}"));
    [format!("release-{}: {}", it.number, it.name)].into_iter().chain(facts).collect()
}

async fn get(
    farm: &FarmHandle,
    (space, it): (Space, &v1::Release),
    dir: &Path,
) -> Result<Vec<String>, Failure> {
    let (name, mut written) =
        (crate::commands::inspect::artifacts::artifact_dir_name(&it.name)?.display(), Vec::new());
    for (root, to) in
        [(&it.files, dir.join(name.to_string())), (&it.sboms, dir.join(format!("{name}.sbom")))]
            .into_iter()
            .filter(|it| !it.0.is_empty())
    {
        // Require an empty directory, because any extra file would make the directory differ from
        // the release.
        if to.read_dir().is_ok_and(|mut it| it.next().is_some()) {
            return Err(Failure::usage(format!(
                "`{}` is not empty\n  hint: choose another --dir",
                to.display()
            )));
        }
        let tree = v1::Artifact { root_digest: root.clone(), ..Default::default() };
        let blobs = farm.coordinators.downloads().unwrap_or_else(|| farm.blobs.clone());
        download_tree(&blobs.for_space(space), &tree, to.clone(), true)
            .await
            .map_err(|it| download_failure(it, "cannot fetch the release".to_owned()))?;
        written.push(to.display().to_string());
    }
    let file = dir.join(format!("{name}.intoto.jsonl"));
    let put = std::fs::create_dir_all(dir)
        .and_then(|()| std::fs::write(&file, format!("{}\n", it.provenance)));
    put.map_err(|error| Failure::usage(format!("cannot write `{}`: {error}", file.display())))?;
    written.push(file.display().to_string());
    Ok(written)
}
