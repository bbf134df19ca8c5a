//! `stead web` and the `--web` option of other commands: create sign-in links for the farm's web
//! UI.

use std::process::{Command, Stdio};

use clap::Args;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use steading_proto::v1;
use steading_proto::v1::visits_client::VisitsClient;

use crate::args::FarmOrLocalArgs;
use crate::farm_handle::{FarmHandle, jobs, parse_run_and_job, run_id};
use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::text::clean;

/// The characters that are percent-encoded in a link's `to` parameter. A fragment is left for
/// the browser, which keeps it across the redirect.
const ESCAPED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.').remove(b'#');

#[derive(Args, Debug)]
pub struct Web {
    /// Page to open after signing in: a run such as run-7, or a path such as /projects/web
    #[arg(value_name = "RUN|PATH")]
    pub to: Option<String>,
    /// Print an API token instead of a link
    ///
    /// The token is valid for 12 hours. To get any page of the web UI as JSON, add `?json` to its
    /// URL and send the header `Authorization: Bearer TOKEN`.
    #[arg(long, conflicts_with = "to")]
    pub token: bool,
    /// Print the result as a JSON object
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub coordinated: FarmOrLocalArgs,
}

/// Prints a sign-in link for the web UI, or an API token with `--token`.
pub(crate) async fn run(Web { to, token, json, coordinated }: Web) -> Result<(), Failure> {
    let to = match to {
        Some(path) if path.starts_with('/') => redirect_query(&path),
        Some(run) => format!("?to=/runs/{}", run_id(&run)?.counter()),
        None => String::new(),
    };
    let invited = create_sign_in_link(&FarmHandle::farm(&coordinated).await?, token).await?;
    if json {
        let (link, token) = (invited.link + &to, token.then_some(invited.token));
        return output::line(serde_json::json!({ "link": link, "token": token }));
    }
    if token {
        eprintln!("this token authenticates as you at {} for 12 hours", clean(&invited.link));
        return output::line(clean(&invited.token));
    }
    eprintln!("this sign-in link works once and expires in five minutes");
    output::line(format_args!("{}{to}", clean(&invited.link)))
}

/// Implements `--web`: prints a sign-in link to `path` in the web UI, and opens the link if a
/// browser is available.
pub(crate) async fn show(coordinated: &FarmOrLocalArgs, path: &str) -> Result<(), Failure> {
    let invited = create_sign_in_link(&FarmHandle::farm(coordinated).await?, false).await?;
    let link = format!("{}{}", clean(&invited.link), redirect_query(path));
    let has_screen = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|it| std::env::var_os(it).is_some());
    if let Some(browser) = std::env::var_os("BROWSER")
        .or(has_screen.then(|| "xdg-open".into()))
        .filter(|_| link.starts_with("http"))
    {
        let mut browser = Command::new(browser);
        browser.arg(&link).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // Ignore errors, because the link is also printed.
        let _ = browser.spawn();
    }
    output::line(link)
}

/// Like [`show`], for the page of a run or of the first job that matches `job`.
pub(crate) async fn show_run(
    coordinated: &FarmOrLocalArgs,
    run: Option<&str>,
    mut job: Option<String>,
) -> Result<(), Failure> {
    let id = parse_run_and_job(run, &mut job)?;
    let farm = FarmHandle::farm(coordinated).await?;
    let run = farm.run(crate::commands::inspect::runs::run_or_latest(&farm, id).await?).await?;
    let job = job.map(|named| jobs(&run, Some(&named))).transpose()?;
    let job = job.iter().flatten().next().map(|it| format!("/jobs/{}", it.job_id));
    show(coordinated, &format!("/runs/{}{}", run.run_id, job.unwrap_or_default())).await
}

async fn create_sign_in_link(
    farm: &FarmHandle,
    for_a_program: bool,
) -> Result<v1::InviteResponse, Failure> {
    farm.request(
        "create a sign-in link",
        &v1::InviteRequest { for_a_program },
        VisitsClient::invite,
    )
    .await
}

/// The query string that makes a sign-in link lead to `path`.
fn redirect_query(path: &str) -> String {
    format!("?to={}", utf8_percent_encode(path, ESCAPED))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_percent_encoded_except_for_slashes() {
        assert_eq!(redirect_query("/projects/my-web_1.0"), "?to=/projects/my-web_1.0");
        assert_eq!(redirect_query("/a b?c=d&e#f%"), "?to=/a%20b%3Fc%3Dd%26e#f%25");
    }
}
