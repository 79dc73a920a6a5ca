//! Tests of nodes that prove a password to each other.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    sync::Arc,
    time::Duration,
};

use tidelog_base::lock;
use tidelog_security::{
    sasl::node_login::NodeCredentials,
    tls::{NodeTls, TlsSettings},
};
use tidelog_types::{BrokerId, Principal, Secret};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{
    harness::{Node, client_runtime, eventually, listener, member, refusing_address},
    mutual_tls::{AUTHORITY, assert_refused, introduce, pair, start},
    protocol_violations::{connect, encode_frames},
};
use crate::{
    NodeInfo, NodePrincipals, PeerLogin, PeerSecurity,
    network::dial::{Target, greet},
    wire::{Frame, FrameKind, Hello, Purpose, Welcome},
};

const REFUSED: &str = "refused the login";

/// Returns settings in which the first `USER:PASSWORD` is the login, and the others are listed. The
/// users `a` and `b` are node principals.
pub(super) fn login(users: &str) -> PeerSecurity {
    let mut users = users.split(' ').map(|entry| {
        let (user, password) = entry.split_once(':').expect("USER:PASSWORD");
        (user.to_owned(), Secret::new(password))
    });
    let (user, password) = users.next().expect("a login");
    let credentials = NodeCredentials { user, password, listed: users.collect() };
    PeerSecurity {
        tls: None,
        login: Some(PeerLogin { credentials, is_listener_declared: true }),
        principals: NodePrincipals(["a", "b"].map(Principal::user).into()),
        is_plaintext_allowed: false,
    }
}

fn undeclared(security: PeerSecurity) -> PeerSecurity {
    let login = security.login.map(|login| PeerLogin { is_listener_declared: false, ..login });
    PeerSecurity { login, ..security }
}

fn stores(host: &str) -> TlsSettings {
    let issued = AUTHORITY.issue("node", &[host], Duration::from_secs(3600)).unwrap();
    TlsSettings {
        keystore_key: issued.key_pem,
        keystore_certificate_chain: Secret::new(issued.certificate_pem),
        truststore_certificates: Secret::new(AUTHORITY.certificate_pem()),
        ..TlsSettings::default()
    }
}

fn keys(host: &str) -> Arc<NodeTls> {
    Arc::new(NodeTls::load_for_login(&stores(host)).expect("a valid pair"))
}

pub(super) fn with_tls(security: PeerSecurity) -> PeerSecurity {
    PeerSecurity { tls: Some(keys("127.0.0.1")), ..security }
}

#[test]
fn nodes_that_know_each_others_passwords_connect() {
    for (first, second) in [
        (login("node:x"), login("node:x")),
        (with_tls(login("node:x")), with_tls(login("node:x"))),
        (login("a:x b:y"), login("b:y a:x")),
        // A controller and a broker.
        (login("a:x b:y"), undeclared(login("b:y"))),
        // The three rolling restarts that change a password.
        (login("node:old"), login("node:old node:new")),
        (login("node:old node:new"), login("node:new node:old")),
        (login("node:new node:old"), undeclared(login("node:new"))),
    ] {
        let [one, two] = pair(Some(first), Some(second));
        one.reaches(&two);
        two.reaches(&one);
    }
}

/// The other node claims a later generation, which would stop a node that acted on its handshake.
#[test]
fn a_wrong_password_a_clients_or_none_admits_no_node_in_either_direction() {
    let no_principals = PeerSecurity { principals: NodePrincipals([].into()), ..login("a:x b:y") };
    let lenient = PeerSecurity { is_plaintext_allowed: true, ..login("a:x") };
    for (own, other, why) in [
        (login("a:x"), Some(login("a:wrong")), REFUSED),
        (with_tls(login("a:x")), Some(with_tls(login("a:wrong"))), REFUSED),
        (lenient, Some(login("a:wrong")), REFUSED),
        (login("a:x alice:y"), Some(login("alice:y")), REFUSED),
        (login("a:x alice:y"), Some(login("a:y")), REFUSED),
        (login("a:x alice:y"), Some(undeclared(login("alice:y"))), REFUSED),
        (no_principals, Some(login("b:y")), REFUSED),
        (login("a:x"), None, "requires a login between nodes, and node.id 9 has none"),
        (with_tls(login("a:x")), Some(login("a:x")), "TLS"),
    ] {
        let (node, (listener, address)) = (start(1, Some(own)), listener());
        let later = NodeInfo { generation: 1, ..member(9, &address) };
        let other = Node::start_secured(later, listener, other);
        for (from, to) in [(&other, &node), (&node, &other)] {
            eventually(why, || greeting(from, &to.me.address).unwrap_err().contains(why));
        }
        introduce(&other, &node);
        assert_refused(&other, &node, why);
        assert_eq!((node.peers.stale_directory(), node.peers.node_id(109)), (None, None));
        assert_eq!(*lock(&node.group.requests), []);
    }
}

#[test]
fn a_node_that_lacks_the_login_or_tls_connects_only_while_plaintext_is_allowed() {
    let mutual = PeerSecurity {
        tls: Some(Arc::new(NodeTls::load(&stores("127.0.0.1")).unwrap())),
        login: None,
        principals: NodePrincipals([].into()),
        is_plaintext_allowed: false,
    };
    for (own, other) in [
        (login("a:x"), None),
        (with_tls(login("a:x")), Some(login("a:x"))),
        (with_tls(login("a:x")), Some(mutual)),
    ] {
        let [one, two] = pair(Some(PeerSecurity { is_plaintext_allowed: true, ..own }), other);
        one.reaches(&two);
        two.reaches(&one);
        eventually("they are counted", || one.peers.plaintext_peers() == [BrokerId(2)]);
        one.peers.set_plaintext_allowed(false);
        eventually("the connections are closed", || one.peers.plaintext_peers().is_empty());
        assert_refused(&two, &one, "node.id 1 requires");
    }
}

#[test]
fn a_certificate_for_another_host_gets_no_proof() {
    let other = PeerSecurity { tls: Some(keys("elsewhere")), ..login("a:x") };
    let [one, two] = pair(Some(with_tls(login("a:x"))), Some(other));
    assert_refused(&one, &two, "not valid for name");
}

#[test]
fn a_proxy_with_a_trusted_certificate_cannot_relay_a_login() {
    let [one, two] = [1, 2].map(|number| start(number, Some(with_tls(login("a:x")))));
    let ((proxy, address), target, keys) = (listener(), two.me.address.clone(), keys("127.0.0.1"));
    proxy.set_nonblocking(true).unwrap();
    let relay = client_runtime().spawn(async move {
        let proxy = tokio::net::TcpListener::from_std(proxy).unwrap();
        while let Ok((near, from)) = proxy.accept().await {
            let far = tokio::net::TcpStream::connect(&target).await.unwrap();
            let near = TlsAcceptor::from(keys.server_config()).accept(near).await;
            let far = TlsConnector::from(keys.client_config()).connect(from.ip().into(), far).await;
            if let (Ok(mut near), Ok(mut far)) = (near, far) {
                let _ = tokio::io::copy_bidirectional(&mut near, &mut far).await;
            }
        }
    });
    eventually(REFUSED, || greeting(&one, &address).unwrap_err().contains(REFUSED));
    relay.abort();
}

/// Returns what a proxy forwards in place of the last of the frames that it has read.
type Rewrite = fn(&[Frame]) -> Option<Frame>;

#[test]
fn a_changed_reflected_or_replayed_handshake_fails() {
    let [one, two] = [1, 2].map(|number| start(number, Some(login("a:x"))));
    let other_purpose: Rewrite = |frames| {
        let [hello] = frames else { return None };
        Some(Hello { purpose: Some(Purpose::Urgent), ..Hello::parse(hello).unwrap() }.frame())
    };
    let other_node: Rewrite = |frames| {
        let [_, _, _, welcome] = frames else { return None };
        let me = member(3, &refusing_address().1);
        Some(Welcome { me, ..Welcome::parse(welcome).unwrap() }.frame())
    };
    let reflected: Rewrite = |frames| (frames.len() == 5).then(|| frames[2].clone());
    let unproved = "doesn't know the password";
    for (rewrite, why) in [(other_purpose, REFUSED), (other_node, unproved), (reflected, unproved)]
    {
        eventually(why, || greet_through_proxy(&one, &two, rewrite).0.unwrap_err().contains(why));
    }

    let (result, recorded) = greet_through_proxy(&one, &two, |_| None);
    assert_eq!(result, Ok(BrokerId(2)));
    let mut socket = connect(&two.me.address);
    socket.write_all(&encode_frames(&[recorded[0].clone(), recorded[2].clone()])).unwrap();
    let responses = [(); 2].map(|()| read_frame(&socket).map(|frame| frame.kind));
    assert_eq!(responses, [FrameKind::Challenge, FrameKind::Refusal].map(Some));
}

fn greeting(from: &Node, address: &str) -> Result<BrokerId, String> {
    let greeted = greet(from.peers.shared(), Target { address, socket: None });
    client_runtime().block_on(greeted).map(|(peer, _)| peer.node_id).map_err(|it| it.to_string())
}

/// Returns the outcome of a greeting, and the frames that the two nodes sent.
fn greet_through_proxy(
    from: &Node,
    to: &Node,
    rewrite: Rewrite,
) -> (Result<BrokerId, String>, Vec<Frame>) {
    let (proxy, address) = listener();
    std::thread::scope(|scope| {
        let result = scope.spawn(|| greeting(from, &address));
        let (sockets, mut frames) = ([proxy.accept().unwrap().0, connect(&to.me.address)], vec![]);
        for sender in [0, 1, 0, 1, 1] {
            let Some(frame) = read_frame(&sockets[sender]) else { break };
            frames.push(frame.clone());
            let forwarded = encode_frames(&[rewrite(&frames).unwrap_or(frame)]);
            let _ = (&sockets[1 - sender]).write_all(&forwarded);
        }
        (result.join().unwrap(), frames)
    })
}

fn read_frame(mut socket: &TcpStream) -> Option<Frame> {
    use FrameKind::{Challenge, Hello, Proof, Refusal, Welcome};
    let mut length = [0; 4];
    socket.read_exact(&mut length).ok()?;
    let mut bytes = vec![0; u32::from_be_bytes(length) as usize];
    socket.read_exact(&mut bytes).ok()?;
    let mut kinds = [Challenge, Hello, Proof, Refusal, Welcome].into_iter();
    Some(Frame::of(kinds.find(|kind| *kind as u8 == bytes[0])?, bytes.split_off(1).into()))
}
