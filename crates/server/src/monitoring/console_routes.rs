//! Connects the web console to the admin port, the node's logins and its broker.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, OnceLock},
};

use axum::{
    Extension, Router,
    body::Bytes,
    extract::{Request, State},
    http::{StatusCode, header},
    response::{Redirect, Response},
    routing::any,
};
use tidelog_broker::{AdminLogin, Broker, NodeSettings, config::BrokerSettings};
use tidelog_console::{
    ConnectionSlot, Console, ConsoleConfig, HOME, LoginFailure, Relay, RelayedResponse, User,
    UserSession,
};
use tidelog_types::Identity;

use crate::{
    monitoring::{
        admin_access::{AdminAccess, Denial, Reader},
        readiness::NodeStatus,
    },
    runtime::sockets::Sockets,
    schema_registry::{RegistryUser, RunningRegistry},
    settings::schema_registry,
};

/// What the console's requests share.
struct ConsoleState {
    console: Console,
    access: Arc<AdminAccess>,
    stage: Arc<NodeStatus>,
    /// Whether a listener has users with passwords or tokens.
    has_logins: bool,
    /// Whether clients need TLS or a login at the address that the console shows.
    needs_client_file: bool,
    schemas: Arc<OnceLock<RunningRegistry>>,
}

/// Sends Kafka requests through this node's broker, as one user.
struct UserRelay {
    broker: Arc<Broker>,
    user: (Identity, SocketAddr),
    login: Option<AdminLogin>,
}

/// Returns the console's routes for an admin port that listens on `ip` and admits this many
/// connections, unless the console is switched off or the node is only a controller.
pub fn routes(
    settings: &NodeSettings,
    sockets: &Sockets,
    (ip, connections_max): (IpAddr, usize),
    access: Arc<AdminAccess>,
    stage: Arc<NodeStatus>,
    schemas: Arc<OnceLock<RunningRegistry>>,
) -> Option<Router> {
    let settings =
        Some(&settings.broker).filter(|it| it.console_enable && !it.is_only_controller())?;
    let mut config = console_config(settings, ip, connections_max);
    config
        .hosts
        .extend(sockets.addresses.iter().filter_map(|it| Some(it.advertised.clone()?.host)));
    let console = Console::new(config);
    let has_logins = sockets.has_logins();
    // The console shows the first advertised listener.
    let listener = sockets.addresses.iter().find(|listener| listener.advertised.is_some());
    let protocol = listener.map(|listener| listener.config.security_protocol);
    let needs_client_file = protocol.is_some_and(|it| it.has_tls() || it.has_sasl());
    let routes = Router::new()
        .route("/console", any(Redirect::temporary(HOME)))
        .route(HOME, any(serve))
        .route("/console/{*page}", any(serve));
    let state = ConsoleState { console, access, stage, has_logins, needs_client_file, schemas };
    Some(routes.with_state(Arc::new(state)))
}

fn console_config(settings: &BrokerSettings, ip: IpAddr, connections_max: usize) -> ConsoleConfig {
    let named = settings.console_hosts.split(',').map(|host| host.trim().to_owned());
    let mut hosts = Vec::from_iter(named.filter(|host| !host.is_empty()));
    // A further name suggests a proxy, through which other machines reach a loopback port.
    let is_local = ip.to_canonical().is_loopback() && hosts.is_empty();
    hosts.extend(settings.admin().ok().flatten().map(|endpoint| endpoint.host));
    ConsoleConfig {
        allows_writes: settings.console_write,
        shows_records_anonymously: is_local || settings.console_records_anonymous,
        hosts,
        schema_registry: schema_registry::of(settings),
        decoder_bytes_max: settings.schema_process_memory_max_bytes.unsigned_abs(),
        // The others stay free for probes and scrapes.
        connections_max: connections_max / 2,
    }
}

async fn serve(
    State(state): State<Arc<ConsoleState>>,
    Extension(reader): Extension<Reader>,
    Extension(slot): Extension<ConnectionSlot>,
    request: Request,
) -> Response {
    let authorization = request.headers().get(header::AUTHORIZATION).cloned();
    // On a node without users, the header is meant for a proxy.
    let authorization = authorization.filter(|_| state.has_logins);
    let login = async {
        let identified = state.access.identify(&reader, authorization.as_ref()).await;
        if matches!(identified, Err(Denial::Unavailable(_))) && state.stage.is_waiting_for_cluster()
        {
            return Err(waits_for_cluster(&state, &reader).await);
        }
        let (broker, identity, login) = identified.map_err(login_failure)?;
        let client = SocketAddr::new(reader.address.ip().to_canonical(), reader.address.port());
        let registry = state.schemas.get().map(|it| RegistryUser {
            registry: Arc::clone(&it.registry),
            broker: Arc::clone(&broker),
            identity: identity.clone(),
            address: client.ip(),
        });
        let principal = &identity.principal;
        Ok(User {
            registry: registry.map(|user| Arc::new(user) as _),
            name: (!principal.is_anonymous()).then(|| principal.as_str().to_owned()),
            can_log_in: state.has_logins && reader.is_private(),
            server: broker.relay_address(),
            needs_client_file: state.needs_client_file,
            relay: Arc::new(UserRelay { broker, user: (identity, client), login }),
        })
    };
    state.console.respond(request, &slot, login).await
}

/// The details name other nodes, so they need the same right as those of `/readyz`.
async fn waits_for_cluster(state: &ConsoleState, reader: &Reader) -> LoginFailure {
    let mut reason = "waiting for its cluster".to_owned();
    let stage = Arc::clone(&state.stage);
    if state.access.check(reader, None).await.is_ok()
        && let Ok((_, details)) = tokio::task::spawn_blocking(move || stage.readiness()).await
    {
        reason = details;
    }
    let message = format!("this node is not ready: {}", reason.trim_end());
    let tip = "start the other nodes in `cluster.seeds`. The console appears here once this node \
               has joined them";
    LoginFailure { status: StatusCode::SERVICE_UNAVAILABLE, message, tip }
}

fn login_failure(denial: Denial) -> LoginFailure {
    const LOG_IN: &str = "reload the page, and enter the name and the password of a Kafka user. A \
                          token works as the password, with any name. The certificate of \
                          an SSL client works too";
    const USE_TLS: &str = "open it with https://, which needs `admin.listener=https://HOST:PORT`";
    let (status, message, tip) = match &denial {
        Denial::NeedsLogin { is_private: true } => {
            (StatusCode::UNAUTHORIZED, "the console needs a login", LOG_IN)
        }
        Denial::LoginFailed(reason) => (StatusCode::UNAUTHORIZED, reason.as_str(), LOG_IN),
        Denial::NeedsLogin { is_private: false } | Denial::NeedsTls => {
            (StatusCode::FORBIDDEN, "the console needs an encrypted connection", USE_TLS)
        }
        Denial::NeedsCertificate => (
            StatusCode::FORBIDDEN,
            "the console needs a client certificate that the node's client listeners accept",
            "present one. The node requests it with `admin.listener=https://HOST:PORT` and \
             `listener.name.admin.ssl.client.auth=requested`",
        ),
        Denial::LacksRight(_) => (StatusCode::FORBIDDEN, "permission denied", LOG_IN),
        Denial::Unavailable(reason) => (
            StatusCode::SERVICE_UNAVAILABLE,
            *reason,
            "see /readyz and the node's log for the cause",
        ),
    };
    LoginFailure { status, message: message.to_owned(), tip }
}

impl Relay for UserRelay {
    fn exchange<'a>(&'a self, server: &'a str, request: Bytes) -> RelayedResponse<'a> {
        Box::pin(Arc::clone(&self.broker).relay(self.user.clone(), server, request))
    }
}

impl UserSession for UserRelay {
    fn has_ended(&self) -> bool {
        self.login.as_ref().is_some_and(|login| self.broker.has_login_ended(login))
    }

    fn may_create_topics(&self) -> bool {
        let (identity, client) = &self.user;
        self.broker.may_create_topics(identity, client.ip())
    }
}

impl std::fmt::Debug for UserRelay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("UserRelay").field(&self.user).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn by_default_only_a_loopback_port_shows_records_without_a_login() {
        for (ip, expected) in [
            ("127.0.0.1", true),
            ("::1", true),
            ("0.0.0.0", false),
            ("::", false),
            ("192.0.2.1", false),
        ] {
            let config = console_config(&NodeSettings::default().broker, ip.parse().unwrap(), 4);
            assert_eq!(config.shows_records_anonymously, expected, "{ip}");
        }
    }
}
