//! `holdfast auth`: the users of the cluster, their roles, passwords and API keys.

use std::io::{self, IsTerminal};
use std::time::Duration;

use anyhow::Result;
use holdfast_admin as admin;
use holdfast_wire::v1::auth_client::AuthClient;
use holdfast_wire::v1::change_users_request::Change;
use holdfast_wire::v1::{self, ApiKey, Permission};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use serde_json::json;
use tonic::Code;
use tonic::transport::Channel;

use crate::args::{Auth, AuthKey, AuthRole, AuthUser, Cli, Verbs};
use crate::cluster::{failed, print, say};
use crate::exit::{Exit, refused, unavailable};
use crate::output::{self, Table};

/// Time limit if `--timeout` is not set. It is long, because a change returns only once other nodes
/// have received it.
pub const LIMIT: Duration = Duration::from_secs(30);
/// Size limit of a response. The list of users also has the certificates of all tenants.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Runs `holdfast auth …`.
///
/// # Errors
/// The cluster rejects the request.
pub async fn run(cli: &Cli, command: &Auth) -> Result<Exit> {
    match command {
        Auth::Status => status(cli).await,
        Auth::List => list(cli).await,
        Auth::Login { user } => login(cli, user).await,
        Auth::Enable => {
            change(cli, Change::Enabled(true)).await?;
            say(cli, "authentication is enabled", &json!({ "enabled": true }))
        }
        Auth::Disable { .. } => {
            change(cli, Change::Enabled(false)).await?;
            say(
                cli,
                "authentication is disabled: every client has full access",
                &json!({ "enabled": false }),
            )
        }
        Auth::Renew { now } => {
            let renew = v1::RenewTokenKey { end_tokens: *now };
            apply_and_confirm(cli, Change::RenewTokenKey(renew)).await
        }
        Auth::User(command) => apply_and_confirm(cli, change_of_user(command)?).await,
        Auth::Role(command) => apply_and_confirm(cli, change_of_role(command)).await,
        Auth::Key(AuthKey::Delete { id }) => {
            apply_and_confirm(cli, Change::DeleteKey(id.clone())).await
        }
        Auth::Key(AuthKey::Add { user, note }) => {
            let user = user.clone();
            let note = note.clone();
            let key = change(cli, Change::AddKey(v1::AddKey { user, note })).await?;
            output::note("save this key now: it cannot be shown again");
            say(cli, &key, &json!({ "key": key }))
        }
    }
}

/// Applies a change whose response has no content, and prints a confirmation.
async fn apply_and_confirm(cli: &Cli, requested: Change) -> Result<Exit> {
    change(cli, requested).await?;
    say(cli, "done", &json!({ "done": true }))
}

fn change_of_user(command: &AuthUser) -> Result<Change> {
    let pair =
        |user: &String, role: &String| v1::UserRole { user: user.clone(), role: role.clone() };
    Ok(match command {
        AuthUser::Add { name, roles, password } => {
            let password = if *password { new_password()? } else { String::new() };
            Change::AddUser(v1::AddUser { name: name.clone(), password, roles: roles.clone() })
        }
        AuthUser::Delete { name } => Change::DeleteUser(name.clone()),
        AuthUser::Password { name, remove } => {
            let password = if *remove { String::new() } else { new_password()? };
            Change::SetPassword(v1::SetPassword { name: name.clone(), password })
        }
        AuthUser::Grant { name, role } => Change::GrantRole(pair(name, role)),
        AuthUser::Revoke { name, role } => Change::RevokeRole(pair(name, role)),
    })
}

fn change_of_role(command: &AuthRole) -> Change {
    let permission = |role: &String, verbs: Verbs, pattern: &String, prefix: &Option<String>| {
        let Verbs { read, write, watch, lock, backup, admin } = verbs;
        let keyspace = pattern.clone();
        let prefix = prefix.clone().unwrap_or_default().into();
        let permission = Permission { keyspace, prefix, read, write, watch, lock, admin, backup };
        v1::RolePermission { role: role.clone(), permission: Some(permission) }
    };
    match command {
        AuthRole::Add { name } => Change::AddRole(name.clone()),
        AuthRole::Delete { name } => Change::DeleteRole(name.clone()),
        AuthRole::Grant { name, verbs, pattern, prefix } => {
            Change::Grant(permission(name, *verbs, pattern, prefix))
        }
        AuthRole::Revoke { name, pattern, prefix } => {
            Change::Revoke(permission(name, Verbs::default(), pattern, prefix))
        }
    }
}

/// Connects to the endpoint that responds first, because a hung node also accepts connections.
pub async fn connect(cli: &Cli, limit: Duration) -> Result<AuthClient<Channel>> {
    admin::first_of(&cli.endpoints, |address| connect_if_responsive(address, limit)).await
}

/// Connects to the node at `address` if it responds. A rejection counts as a response, since the
/// caller's request will get the same one.
async fn connect_if_responsive(address: &str, limit: Duration) -> Result<AuthClient<Channel>> {
    let channel = admin::channel(address, limit).await?;
    let mut client = AuthClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let response = client.whoami(admin::within(limit, v1::WhoamiRequest::default())).await;
    match response {
        Err(status) if holdfast_wire::error_info(&status).is_none() => Err(match status.code() {
            // The node runs an earlier release.
            Code::Unimplemented => failed(&status),
            _ => unavailable(format!("{address}: {}", status.message())),
        }),
        _ => Ok(client),
    }
}

/// Applies a change, and returns the API key that it has created, if any.
pub async fn change(cli: &Cli, change: Change) -> Result<String> {
    let limit = cli.given_timeout.unwrap_or(LIMIT);
    let mut client = connect(cli, limit).await?;
    let request = v1::ChangeUsersRequest { change: Some(change) };
    let response = client.change(admin::within(limit, request)).await;
    Ok(response.map_err(|status| failed(&status))?.into_inner().key)
}

/// Returns the identity of the caller.
pub async fn whoami(cli: &Cli) -> Result<v1::WhoamiResponse> {
    let mut client = connect(cli, cli.timeout()).await?;
    let response = client.whoami(admin::within(cli.timeout(), v1::WhoamiRequest::default())).await;
    Ok(response.map_err(|status| failed(&status))?.into_inner())
}

async fn status(cli: &Cli) -> Result<Exit> {
    let response = whoami(cli).await?;
    let v1::WhoamiResponse { enabled, user, proof, roles, administers, tenant, .. } = response;
    let document = json!({
        "enabled": enabled, "user": user, "proof": proof, "roles": roles,
        "administers": administers, "tenant": tenant,
    });
    let rule = if enabled {
        "authentication is enabled"
    } else {
        "authentication is disabled: every client has full access"
    };
    let who = match (user.as_str(), proof.as_str()) {
        _ if !tenant.is_empty() => format!("you are a client of tenant {tenant}"),
        ("", _) => "you have not presented a user's certificate, API key or token".to_owned(),
        (user, "") => format!("you are {user}"),
        (user, proof) => format!("you are {user} (authenticated by {proof})"),
    };
    let roles = match (administers && enabled, roles.is_empty()) {
        (true, _) => ", a cluster administrator".to_owned(),
        (false, true) => String::new(),
        (false, false) => format!(", with the roles {}", roles.join(", ")),
    };
    say(cli, &format!("{rule}; {who}{roles}"), &document)
}

async fn login(cli: &Cli, user: &str) -> Result<Exit> {
    let request = v1::LoginRequest { name: user.to_owned(), password: password("Password")? };
    let mut client = connect(cli, cli.timeout()).await?;
    let response = client.login(admin::within(cli.timeout(), request)).await;
    let response = response.map_err(|status| failed(&status))?.into_inner();
    let v1::LoginResponse { token, expires_in_ms } = response;
    say(cli, &token, &json!({ "token": token, "expires_in_ms": expires_in_ms }))
}

async fn list(cli: &Cli) -> Result<Exit> {
    let mut client = connect(cli, cli.timeout()).await?;
    let response = client.list(admin::within(cli.timeout(), v1::ListUsersRequest {})).await;
    let v1::ListUsersResponse { enabled, users, roles, .. } =
        response.map_err(|status| failed(&status))?.into_inner();
    let key = |key: &ApiKey| {
        let ApiKey { id, note, created_at_ms } = key;
        json!({ "id": id, "note": note, "created_at_ms": created_at_ms })
    };
    let user = |user: &v1::User| {
        let keys: Vec<_> = user.keys.iter().map(key).collect();
        let has_password = user.has_password;
        json!({ "name": user.name, "roles": user.roles, "password": has_password, "keys": keys })
    };
    let permission = |permission: &Permission| {
        let prefix = String::from_utf8_lossy(&permission.prefix);
        json!({ "keyspace": permission.keyspace, "prefix": prefix, "allows": allowed(permission) })
    };
    let role = |role: &v1::Role| {
        let permissions: Vec<_> = role.permissions.iter().map(permission).collect();
        json!({ "name": role.name, "permissions": permissions })
    };
    let document = || {
        let users: Vec<_> = users.iter().map(user).collect();
        let roles: Vec<_> = roles.iter().map(role).collect();
        json!({ "enabled": enabled, "users": users, "roles": roles })
    };
    print(cli, &table(&users, &roles), document)
}

/// Returns one table of users and roles: both have names, and users have what their roles allow.
fn table(users: &[v1::User], roles: &[v1::Role]) -> Table {
    let mut table = Table::new(["kind", "name", "details"]);
    let mut row = |kind: &str, name: &str, what: String| {
        table.row(vec![kind.to_owned(), name.to_owned(), what]);
    };
    for user in users {
        let password = user.has_password.then(|| "password".to_owned());
        let keys = user.keys.iter().map(|key| match key.note.as_str() {
            "" => format!("API key {}", key.id),
            note => format!("API key {} ({})", key.id, output::escaped(note.as_bytes())),
        });
        let roles = user.roles.iter().map(|role| format!("role {role}"));
        let all: Vec<_> = roles.chain(password).chain(keys).collect();
        row("user", &user.name, all.join(", "));
    }
    for role in roles {
        for permission in &role.permissions {
            let prefix = output::escaped(&permission.prefix);
            let keys =
                if prefix.is_empty() { String::new() } else { format!(", keys {prefix}…") };
            let verbs = allowed(permission).join(",");
            let keyspace = &permission.keyspace;
            row("role", &role.name, format!("{verbs} in {keyspace}{keys}"));
        }
        if role.permissions.is_empty() {
            row("role", &role.name, "no permissions".to_owned());
        }
    }
    table
}

fn allowed(permission: &Permission) -> Vec<&'static str> {
    let Permission { read, write, watch, lock, backup, admin, .. } = *permission;
    let verbs = [(read, "read"), (write, "write"), (watch, "watch"), (lock, "lock")];
    let verbs = verbs.into_iter().chain([(backup, "backup"), (admin, "admin")]);
    verbs.filter_map(|(is_allowed, verb)| is_allowed.then_some(verb)).collect()
}

/// Reads a new password. People type it twice.
fn new_password() -> Result<String> {
    let new = password("New password")?;
    if io::stdin().is_terminal() && password("Repeat the password")? != new {
        return Err(refused("the passwords do not match"));
    }
    Ok(new)
}

/// Reads a line from standard input. A terminal does not show it.
pub fn password(wanted: &str) -> Result<String> {
    let input = io::stdin();
    let mut line = String::new();
    if input.is_terminal() {
        output::note(&format!("{wanted} (input is hidden):"));
        let before = tcgetattr(&input)?;
        let mut without_echo = before.clone();
        without_echo.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&input, OptionalActions::Now, &without_echo)?;
        let read = input.read_line(&mut line);
        tcsetattr(&input, OptionalActions::Now, &before)?;
        read?;
    } else {
        input.read_line(&mut line)?;
    }
    match of_line(&line) {
        "" => Err(refused("the password on standard input must not be empty")),
        password => Ok(password.to_owned()),
    }
}

/// Returns the password in a line. Editors may begin a file with a byte order mark, and end its
/// lines in CR LF.
pub fn of_line(line: &str) -> &str {
    line.strip_prefix('\u{feff}').unwrap_or(line).trim_end_matches(['\r', '\n'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_the_same_however_its_file_was_saved() {
        for line in ["secret", "secret\n", "secret\r\n", "\u{feff}secret\r\n"] {
            assert_eq!(of_line(line), "secret");
        }
        assert_eq!(of_line(" two words \n"), " two words ");
    }

    #[test]
    fn the_table_tells_what_each_user_has_and_each_role_allows() {
        let key = ApiKey { id: "7f".into(), note: "ci".into(), created_at_ms: 1 };
        let user = v1::User {
            name: "anna".into(),
            roles: vec!["billing".into()],
            has_password: true,
            keys: vec![key],
        };
        let permission = |prefix: &'static str| Permission {
            keyspace: "shop".into(),
            prefix: prefix.into(),
            read: true,
            watch: true,
            ..Permission::default()
        };
        let role = |name: &str, permissions| v1::Role { name: name.into(), permissions };
        let roles = [role("billing", vec![permission(""), permission("a/")]), role("new", vec![])];
        let expected = "\
kind  name     details
user  anna     role billing, password, API key 7f (ci)
role  billing  read,watch in shop
role  billing  read,watch in shop, keys a/…
role  new      no permissions
";
        assert_eq!(table(&[user], &roles).render(), expected);
    }
}
