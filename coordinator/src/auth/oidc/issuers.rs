//! Verifies identity tokens from external OIDC issuers, and maps each token to a client.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use serde_json::Value;
use steading_core::Issuer;
use steading_model::limits::truncate_utf8;

use super::jwt::UnverifiedToken;

/// Claims that distinguish one customer of an issuer from another. The list covers the standard
/// `sub` claim, GitHub, Forgejo, GitLab, Steading, Buildkite, CircleCI and Bitbucket. It excludes
/// `job_workflow_ref`, because anyone can call a public workflow.
const IDENTIFYING_CLAIMS: [&str; 14] = [
    "sub",
    "repository_id",
    "repository_owner_id",
    "repository",
    "repository_owner",
    "workflow_ref",
    "project_id",
    "namespace_id",
    "project_path",
    "namespace_path",
    "organization_id",
    "organization_slug",
    "oidc.circleci.com/project-id",
    "repositoryUuid",
];

/// How far the issuer's clock may be ahead, in seconds.
const SKEW_S: f64 = 60.0;

/// Maximum length of an untrusted claim value in the log.
const LOGGED_BYTES: usize = 200;

/// Checks that the required claims exclude the issuer's other customers. The audience alone is not
/// enough, because any customer can request any audience.
///
/// # Errors
///
/// A message that explains how to fix the claims.
pub(crate) fn check_claims(claims: &BTreeMap<String, String>) -> anyhow::Result<()> {
    if let Some((name, _)) = claims.iter().find(|(_, it)| it.is_empty() || it.contains('*')) {
        bail!("claim `{name}` is empty or contains a wildcard: claims must match exactly");
    }
    ensure!(
        IDENTIFYING_CLAIMS.iter().any(|name| claims.contains_key(*name)),
        "any account at the issuer could match these claims: include one of `{}`",
        IDENTIFYING_CLAIMS.join("`, `")
    );
    Ok(())
}

/// Verifies `token` at Unix time `now_s`, and returns the matching issuer with its name. If several
/// issuers match, the one that requires the most claims wins, and then the first.
///
/// # Errors
///
/// The reason for rejection. Log the reason but do not return it to the caller, because it reveals
/// the issuer configuration.
pub(crate) fn issuer_of<'a>(
    issuers: impl Iterator<Item = (&'a str, &'a Issuer)>,
    token: &str,
    now_s: u64,
) -> Result<(&'a str, &'a Issuer), String> {
    let shown = UnverifiedToken::read(token)?;
    let said = |name: &str| {
        let value = shown.claims.get(name).unwrap_or(&Value::Null).to_string();
        format!("claim `{name}` is {}", truncate_utf8(&value, LOGGED_BYTES))
    };
    let has = |name: &str, want: &str| match shown.claims.get(name) {
        Some(Value::String(text)) => text == want,
        Some(Value::Number(number)) => number.as_u64().is_some_and(|it| want.parse() == Ok(it)),
        Some(Value::Bool(yes)) => want.parse() == Ok(*yes),
        Some(Value::Array(all)) => name == "aud" && all.iter().any(|one| one == want),
        Some(Value::Null | Value::Object(_)) | None => false,
    };
    let lacks = |issuer: &'a Issuer| {
        let claims = issuer.claims.iter().map(|(name, want)| (name.as_str(), want));
        let wanted = [("aud", &issuer.audience)].into_iter().chain(claims);
        wanted.filter(|(name, want)| !has(name, want)).map(|(name, _)| name).collect::<Vec<_>>()
    };
    let known = issuers.filter(|(_, issuer)| has("iss", &issuer.url));
    let best = known.min_by_key(|(_, it)| (lacks(it).len(), Reverse(it.claims.len())));
    let (name, issuer) =
        best.ok_or_else(|| format!("{}, which matches no configured issuer", said("iss")))?;
    if let Some(claim) = lacks(issuer).first() {
        return Err(format!("{}, but issuer `{name}` requires a different value", said(claim)));
    }
    if let Some(expiry) = issuer.keys_expire().filter(|it| it.as_ms() / 1_000 <= now_s) {
        return Err(format!(
            "the keys of issuer `{name}` expired at {} UTC because the farm could not refresh \
             them: run `stead issuer refresh {}`",
            expiry.date(),
            issuer.url
        ));
    }
    let mut keys = issuer
        .keys
        .iter()
        .filter(|key| key.id.is_empty() || shown.key_id.as_ref().is_none_or(|id| *id == key.id));
    if !keys.any(|key| shown.is_signed_by(key)) {
        let url = &issuer.url;
        return Err(format!(
            "the token is not signed by a known key of issuer `{name}`: try `stead issuer \
             refresh {url}`"
        ));
    }
    let (time, now) = (|name: &str| shown.claims.get(name).map(Value::as_f64), now_s as f64);
    if !time("exp").flatten().is_some_and(|end| now < end) {
        return Err(format!("the token has expired: {}", said("exp")));
    }
    if time("nbf").is_some_and(|start| start.is_none_or(|start| now + SKEW_S < start)) {
        return Err(format!("the token is not valid yet: {}", said("nbf")));
    }
    Ok((name, issuer))
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::rsa::{KeyPair, KeySize};
    use base64::Engine as _;
    use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
    use serde_json::json;
    use steading_model::{Principal, Timestamp};

    use super::super::jwt;
    use super::*;

    #[test]
    fn token_is_accepted_only_if_every_check_passes() {
        let pair = KeyPair::generate(KeySize::Rsa2048).unwrap();
        let key = jwt::public_key(&pair).unwrap();
        let issuer = |claims: &[(&str, &str)]| Issuer {
            url: "https://ci".into(),
            audience: "farm".into(),
            claims: pairs(claims),
            keys: jwt::read_jwks(&jwt::write_jwks([&key].into_iter()).to_string()).unwrap(),
            client: String::new(),
            ttl_ms: 0,
            by: Principal::farm(),
            pinned: false,
            refreshed: None,
        };
        let any = issuer(&[("repository_id", "7")]);
        let main = issuer(&[("repository_id", "7"), ("ref", "main")]);
        let verdict = |token: &str| {
            let found = issuer_of([("any", &any), ("main", &main)].into_iter(), token, 1_000);
            found.map_or_else(|why| why, |(name, _)| name.to_owned())
        };
        let token = |name: &str, value: Value| {
            let mut claims =
                json!({"iss": "https://ci", "aud": "farm", "exp": 1_001, "repository_id": "7"});
            claims[name] = value;
            jwt::sign(&pair, &key.id, &claims).unwrap()
        };
        for (name, value, want) in [
            ("ref", json!("other"), "any"),
            ("ref", json!("main"), "main"),
            ("repository_id", json!(7), "any"),
            ("repository_id", json!("77"), "claim `repository_id` is \"77\""),
            ("repository_id", json!(["7"]), "claim `repository_id` is"),
            ("aud", json!(["cloud", "farm"]), "any"),
            ("aud", json!("cloud"), "claim `aud` is \"cloud\""),
            ("iss", json!("https://ci/"), "claim `iss` is"),
            ("exp", json!(1_000), "the token has expired"),
            ("exp", json!("2000"), "the token has expired"),
            ("exp", json!(null), "the token has expired"),
            ("nbf", json!(1_060), "any"),
            ("nbf", json!(1_061), "the token is not valid yet"),
            ("nbf", json!("0"), "the token is not valid yet"),
            ("more", json!("x".repeat(20_000)), "the token is too long"),
        ] {
            let got = verdict(&token(name, value));
            assert!(got.starts_with(want), "{name}: {got}");
        }
        let (good, better) = (token("ref", json!("other")), token("ref", json!("main")));
        let [header, _, signature] = good.split('.').collect::<Vec<_>>()[..] else { panic!() };
        let claims = better.split('.').nth(1).unwrap();
        assert!(
            verdict(&format!("{header}.{claims}.{signature}"))
                .contains("not signed by a known key")
        );
        for algorithm in ["none", "HS256"] {
            let header = BASE64.encode(json!({"alg": algorithm}).to_string());
            assert!(
                verdict(&format!("{header}.{claims}.")).contains("not signed with plain RS256")
            );
        }
        let stale = Issuer { refreshed: Some(Timestamp::default()), ..any.clone() };
        let lasting = token("exp", json!(100_000));
        let at = |now_s| issuer_of([("ci", &stale)].into_iter(), &lasting, now_s).map(drop);
        assert_eq!(at(86_399), Ok(()));
        assert!(at(86_400).unwrap_err().contains("the keys of issuer `ci` expired"));
        for broken in ["", ".", "..", "a.b.c", &format!("{good}.")] {
            assert_eq!(verdict(broken), "the token is not a valid JSON Web Token");
        }
    }

    #[test]
    fn claims_that_any_account_could_match_are_rejected() {
        for (claims, is_good) in [
            (&[("repository_id", "7"), ("ref", "refs/heads/main")][..], true),
            (&[], false),
            (&[("ref", "refs/heads/main"), ("environment", "live")], false),
            (&[("job_workflow_ref", "acme/all/deploy.yml@refs/heads/main")], false),
            (&[("sub", "repo:acme/*")], false),
            (&[("sub", "")], false),
        ] {
            assert_eq!(check_claims(&pairs(claims)).is_ok(), is_good, "{claims:?}");
        }
    }

    fn pairs(claims: &[(&str, &str)]) -> BTreeMap<String, String> {
        claims.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
    }
}
