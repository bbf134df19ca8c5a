//! Tests of OIDC identities and of a farm's defences against abusive clients.

mod hostile_client;
mod oidc;
