//! The verbs `token` and `node`, which admit and change the other members of a cluster.

use std::time::Duration;

use machine::exit::Failure;
use protocol::api::client::unexpected_reply;
use protocol::api::{Request, Response, TokenInfo};
use serde::Serialize;

use super::args::{CommonArgs, NodeVerb, TokenRole, TokenVerb};
use super::show::request_view;
use super::table::{Table, format_duration, format_time_until};
use super::{
    connect, print, print_report, print_status, print_versioned, request_agent, request_and_print, use_colour,
};

pub(super) fn describe_token(uses: u16, ttl: Duration) -> String {
    let uses = if uses == 1 { "single use".into() } else { format!("{uses} uses") };
    format!("{uses}, valid for {}", format_duration(ttl))
}

/// Printed by `homing init` and `homing token create`.
#[derive(Serialize)]
struct JoinCommandJson<'a> {
    /// The address at which to join.
    address: &'a str,
    /// The join token.
    token: &'a str,
    /// The command that joins with both.
    command: &'a str,
}

pub(super) fn print_join_command(address: &str, token: &str, json: bool) -> Result<(), Failure> {
    let command = format!("homing join {address} {token}");
    print_report(json, &JoinCommandJson { address, token, command: &command }, format!("{command}\n"))
}

/// Printed by `homing token list`.
#[derive(Serialize)]
struct TokensJson<'a> {
    /// The valid join tokens.
    tokens: &'a [TokenInfo],
}

pub(super) async fn run_token_verb(common: &CommonArgs, verb: TokenVerb) -> Result<(), Failure> {
    match verb {
        TokenVerb::Create { ttl, uses, role, json } => {
            let (server, may_become_server) = (role == Some(TokenRole::Server), role.is_none());
            let request = Request::TokenCreate { ttl, server, further_uses: uses - 1, may_become_server };
            let response = request_agent(common, &request).await?;
            let Response::Token { token, addr } = response else { return Err(unexpected_reply(&response)) };
            print_status(common, &format!("run this on the new machine ({}):", describe_token(uses, ttl)));
            print_join_command(&addr, &token, json)
        }
        TokenVerb::List(args) => {
            let tokens: Vec<TokenInfo> = request_agent(common, &Request::TokenList).await?.content()?;
            if args.json {
                return print_versioned(&TokensJson { tokens: &tokens });
            }
            let table = Table::new(&tokens, use_colour(common.color))
                .left("TOKEN", |token| &token.id)
                .right("HOLDS FOR", |token| format_time_until(token.expires_unix_s))
                .right("USES", |token| token.uses_left.unwrap_or(1));
            print(&table)
        }
        TokenVerb::Revoke { id } => request_revocation(common, &Request::TokenRevoke { id }).await,
    }
}

pub(super) async fn run_node_verb(common: &CommonArgs, verb: NodeVerb) -> Result<(), Failure> {
    let (name, server) = match verb {
        NodeVerb::Revoke { name, now } => {
            return request_revocation(common, &Request::NodeRevoke { name, now }).await;
        }
        NodeVerb::Promote { name } => (name, true),
        NodeVerb::Demote { name } => (name, false),
    };
    let view = request_view(&mut connect(common).await?, false).await?;
    let is_unchanged = view.nodes.iter().any(|node| node.name == name && node.server == Some(server));
    let (role, advice) = match (server, is_unchanged) {
        (true, false) => ("is now", "`homing raft status` shows when it votes"),
        (true, true) => ("is already", "nothing has changed"),
        (false, false) => ("is no longer", "if you no longer trust it, run: homing ca rotate"),
        (false, true) => ("was not", "its role has not changed"),
    };
    let status = format!("{name} {role} a Raft server; {advice}");
    request_and_print(common, &Request::SetRole { name, server }, &status).await
}

pub(super) async fn request_revocation(common: &CommonArgs, request: &Request) -> Result<(), Failure> {
    match request_agent(common, request).await? {
        Response::Revoked => Ok(()),
        other => Err(unexpected_reply(&other)),
    }
}
