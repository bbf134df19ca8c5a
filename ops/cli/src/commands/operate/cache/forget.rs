//! `stead cache forget`: removes a project's step results, build tool entries or `actions/cache`
//! entries.

use clap::{ArgGroup, Args};
use steading_proto::v1;
use steading_proto::v1::cache_client::CacheClient;
use steading_proto::v1::forget_request::Entries;

use crate::args::Farm;
use crate::client::context;
use crate::ui::exit::Failure;
use crate::ui::output;

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("entries").required(true)))]
pub struct Forget {
    /// Project whose cache entries to select
    #[arg(long, value_name = "NAME", default_value = "default", env = "STEADING_PROJECT")]
    project: String,
    /// Select the results of cached steps
    #[arg(long, group = "entries")]
    steps: bool,
    /// Select the entries that this build tool stored through a cache proxy; use `reapi` for Bazel,
    /// BuildStream, moon, Pants and recc
    #[arg(long, group = "entries", value_parser = ["ccache", "gradle", "nx", "reapi", "sccache", "turbo"])]
    tool: Option<String>,
    /// Select the `actions/cache` entries whose keys start with this prefix
    #[arg(long, group = "entries", value_name = "PREFIX")]
    key: Option<String>,
    /// Remove the entries instead of only counting them
    #[arg(long)]
    delete: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    farm: Farm,
}

pub(super) async fn run(args: &Forget) -> Result<(), Failure> {
    let of_tool = Entries::Tool(args.tool.clone().unwrap_or_default());
    let entries = Some(args.key.clone().map_or(of_tool, Entries::KeyPrefix));
    let request =
        &v1::ForgetRequest { project: args.project.clone(), entries, delete: args.delete };
    let coordinators = context::require(&args.farm)?.coordinators;
    let what = format!("clear cache entries of project `{}`", args.project);
    let count = coordinators.request(&what, request, CacheClient::forget).await?.entries;
    let entries = if count == 1 { "entry" } else { "entries" };
    let project = &args.project;
    output::line(match args.delete {
        deleted if args.json => {
            serde_json::json!({"project": project, "entries": count, "deleted": deleted})
                .to_string()
        }
        true => format!("{count} {entries} removed from `{project}`"),
        false => format!(
            "{count} {entries} would be removed from `{project}` with --delete; nothing was \
             changed"
        ),
    })
}
