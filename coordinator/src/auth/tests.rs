//! Tests how callers are parsed, named as principals, and restricted to acting as themselves.

use steading_model::Role;

use super::*;

#[test]
fn agent_cannot_act_as_another_agent() {
    let caller = |role, id: &str| Caller { role, id: id.to_owned(), certified: None };
    assert!(caller(Role::Agent, "a").check_acts_as("a").is_ok());
    let refused = caller(Role::Agent, "a").check_acts_as("b").unwrap_err();
    assert_eq!(refused.code(), tonic::Code::PermissionDenied);
    assert!(Caller::local().check_acts_as("b").is_ok());
}

#[test]
fn principals_of_different_roles_never_collide() {
    for (role, id, want) in [
        (Role::Client, "ada", "ada"),
        (Role::Admin, "ada", "admin:ada"),
        (Role::Agent, "ada", "agent:ada"),
        (Role::Admin, "local", "local"),
    ] {
        let mut request = Request::new(());
        request.extensions_mut().insert(Caller { role, id: id.to_owned(), certified: None });
        assert_eq!(principal(&request).unwrap().as_str(), want);
    }
    assert!(is_reserved("local"));
    assert_eq!(principal(&Request::new(())).unwrap_err().code(), tonic::Code::Unauthenticated);
}

#[test]
fn caller_parses_only_from_role_slash_id() {
    assert_eq!(Caller::parse("client/ada").unwrap().to_string(), "client/ada");
    assert_eq!(Caller::parse("admin/local"), Some(Caller::local()));
    for text in ["", "ada", "root/ada", "client/", "client/a/b", "client/a b"] {
        assert_eq!(Caller::parse(text), None, "{text}");
    }
}
