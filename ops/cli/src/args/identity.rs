//! Options for `stead login`, `stead token`, `stead deny` and `stead allow`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use super::Farm;
use crate::args::examples::examples;

#[derive(Args, Debug)]
pub struct Login {
    /// Join token from `stead token create --role client` or `--role admin`
    #[arg(long, value_name = "TOKEN", env = "STEADING_TOKEN", hide_env_values = true)]
    pub token: String,
    /// Coordinator addresses (https://HOST:PORT), comma-separated
    #[arg(long, value_name = "ENDPOINT,...", env = "STEADING_COORDINATOR")]
    pub coordinator: String,
    /// Name to log in as; required unless the token was created with --name
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Context file to write [default: $STEADING_CONTEXT if set, otherwise
    /// ~/.config/steading/context.json]
    ///
    /// A context file holds the farm's addresses and points to your certificate, which is stored in
    /// a directory next to it. If STEADING_CONTEXT names an existing file, the command refuses to
    /// overwrite that file unless you also pass its path to --context.
    #[arg(long, value_name = "FILE")]
    pub context: Option<PathBuf>,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Args, Debug)]
pub struct Token {
    #[command(subcommand)]
    pub verb: TokenCommand,
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a join token and print it
    #[command(after_help = examples![
        "# Let up to 10 agents join the pool `linux` within an hour",
        "stead token create --pool linux --uses 10 --ttl 1h",
        "# Let a user log in",
        "stead token create --role client --name ada",
        "# Also print build tool settings for the cache of project `web`",
        "stead token create --name ada --for-cache web",
    ])]
    Create(TokenCreate),
    /// List unexpired join tokens, without their secrets
    #[command(after_help = examples!["stead token list"])]
    List(TokenList),
    /// Revoke a join token, so that it can no longer be used to join
    #[command(after_help = examples!["stead token revoke 7f3a9c1e"])]
    Revoke(TokenRevoke),
}

#[derive(Args, Debug)]
pub struct TokenCreate {
    /// Role that the token grants
    #[arg(long, value_enum, default_value_t = TokenRole::Agent)]
    pub role: TokenRole,
    /// Create a client token, and also print the settings that build tools need to use this
    /// project's cache; PROJECT defaults to `default`
    #[arg(long, value_name = "PROJECT", num_args = 0..=1, default_missing_value = "default",
          conflicts_with_all = ["role", "pool"])]
    pub for_cache: Option<String>,
    /// Restrict agents that use the token to this pool [default: any pool]
    #[arg(long, value_name = "NAME")]
    pub pool: Option<String>,
    /// Name that the token's holder gets on joining, even if that name is already in use [default:
    /// the holder chooses any unused name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Number of times that the token can be used
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=500))]
    pub uses: u32,
    /// Lifetime of the token, such as 90s, 15m, 12h or 7d
    #[arg(long, value_name = "DURATION", default_value = "15m")]
    pub ttl: String,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub farm: Farm,
}

/// What somebody joins as.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum TokenRole {
    /// An agent, which runs jobs
    Agent,
    /// A user or CI system that submits and views runs
    Client,
    /// A user who operates the farm
    Admin,
    /// An additional coordinator
    Coordinator,
}

#[derive(Args, Debug)]
pub struct TokenList {
    /// Print one JSON object per line
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub farm: Farm,
}

#[derive(Args, Debug)]
pub struct TokenRevoke {
    /// Token ID (the part before the first dot), or the whole token
    pub id: String,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub farm: Farm,
}

#[derive(Args, Debug)]
pub struct Deny {
    /// Identity to deny: ROLE/NAME (such as `client/ada` or `coordinator/3`),
    /// spiffe://CLUSTER/ROLE/NAME, or serial:HEX for a single certificate
    #[arg(required_unless_present = "list")]
    pub subject: Option<String>,
    /// Reason to record with the denial
    #[arg(long, default_value = "")]
    pub reason: String,
    /// Deny the identity even if it is unknown to the farm, is a current coordinator of the
    /// cluster, or is your own
    #[arg(long)]
    pub force: bool,
    /// List the denied identities and the reasons
    #[arg(long, conflicts_with_all = ["subject", "reason", "force"])]
    pub list: bool,
    /// Print one JSON object per line
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub farm: Farm,
}

#[derive(Args, Debug)]
pub struct Allow {
    /// Identity to allow again, as listed by `stead deny --list`
    pub subject: String,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub farm: Farm,
}
