//! SCRAM (RFC 5802): key derivation, and the messages of both ends.

use std::num::NonZeroU32;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use ring::{
    digest, hmac, pbkdf2,
    rand::{SecureRandom as _, SystemRandom},
};
use subtle::ConstantTimeEq as _;
use tidelog_types::{
    Secret,
    scram_credential::{ITERATIONS, SaltSecret, ScramCredential, ScramMechanism},
};

/// The longest message that is parsed. The broker keeps the first one until the login ends.
const MESSAGE_BYTES_MAX: usize = 4096;
/// `n,,` in Base64: the channel binding of a client without an authorization id.
const NO_CHANNEL_BINDING: &str = "biws";

/// Returns a password with 130 random bits, in lower-case letters and digits.
#[must_use]
pub fn generate_password() -> Secret {
    Secret::new(random_text())
}

/// Returns a random salt.
#[must_use]
pub fn generate_salt() -> Vec<u8> {
    random_text().into_bytes()
}

/// Returns the secret from which a cluster derives the salts of unknown users.
#[must_use]
pub fn generate_salt_secret() -> SaltSecret {
    SaltSecret(random_bytes())
}

/// Runs PBKDF2, which takes milliseconds.
///
/// # Panics
/// If `iterations` is zero.
#[must_use]
pub fn salt_password(
    mechanism: ScramMechanism,
    password: &Secret,
    salt: &[u8],
    iterations: u32,
) -> Vec<u8> {
    let algorithm = match mechanism {
        ScramMechanism::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
        ScramMechanism::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
    };
    let iterations =
        NonZeroU32::new(iterations).expect("the SCRAM iteration count must not be zero");
    let mut salted = vec![0; key_bytes(mechanism)];
    pbkdf2::derive(algorithm, iterations, salt, password.expose().as_bytes(), &mut salted);
    salted
}

/// Derives what a broker stores from the result of [`salt_password`].
#[must_use]
pub fn derive_credential(
    mechanism: ScramMechanism,
    salted_password: &[u8],
    salt: Vec<u8>,
    iterations: u32,
) -> ScramCredential {
    let stored_key = hash(mechanism, &sign(mechanism, salted_password, "Client Key"));
    let server_key = sign(mechanism, salted_password, "Server Key");
    ScramCredential { salt, stored_key, server_key, iterations }
}

/// Returns whether `credential` was derived from `password`. Runs PBKDF2.
pub(super) fn verify_password(
    mechanism: ScramMechanism,
    credential: &ScramCredential,
    password: &Secret,
) -> bool {
    let salted = salt_password(mechanism, password, &credential.salt, credential.iterations);
    let derived = derive_credential(mechanism, &salted, Vec::new(), credential.iterations);
    derived.stored_key.ct_eq(&credential.stored_key).into()
}

/// Returns a credential for a user who doesn't exist. No password matches it. Its salt looks like
/// a real one and is the same on every broker, so a client can't find out which users exist.
pub(super) fn decoy_credential(
    mechanism: ScramMechanism,
    user: &str,
    salt_secret: &[u8],
    iterations: u32,
) -> ScramCredential {
    let salt = base36(sign(mechanism, salt_secret, user)).into_bytes();
    let key = vec![0; key_bytes(mechanism)];
    ScramCredential { salt, stored_key: key.clone(), server_key: key, iterations }
}

/// The client's first message.
#[derive(Debug)]
pub(super) struct ClientFirst<'a> {
    pub user: String,
    pub authorization_id: Option<String>,
    /// Whether the client presents a delegation token.
    pub is_token: bool,
    header: &'a str,
    bare: &'a str,
    nonce: &'a str,
}

impl<'a> ClientFirst<'a> {
    pub fn parse(message: &'a [u8]) -> Option<ClientFirst<'a>> {
        let message = as_text(message)?;
        let (authorization_id, bare) = split_gs2_header(message)?;
        let mut attributes = bare.split(',');
        let user = unescape_name(attributes.next()?.strip_prefix("n=")?)?;
        let nonce = attributes.next()?.strip_prefix("r=").filter(|nonce| is_nonce(nonce))?;
        let is_token = attributes.any(|extension| extension.eq_ignore_ascii_case("tokenauth=true"));
        let header = &message[..message.len() - bare.len()];
        Some(ClientFirst { user, authorization_id, is_token, header, bare, nonce })
    }
}

/// The broker's state between its first message and the client's proof.
pub(super) struct AwaitedProof {
    mechanism: ScramMechanism,
    credential: ScramCredential,
    channel_binding: String,
    client_nonce: String,
    /// The client's nonce, followed by the broker's.
    nonce: String,
    /// The first message of each end, as the signatures cover them.
    transcript: String,
}

impl AwaitedProof {
    /// Returns the state and the broker's first message.
    pub fn new(
        mechanism: ScramMechanism,
        first: &ClientFirst<'_>,
        credential: ScramCredential,
        server_nonce: &str,
    ) -> (AwaitedProof, String) {
        let nonce = format!("{}{server_nonce}", first.nonce);
        let salt = BASE64_STANDARD.encode(&credential.salt);
        let challenge = format!("r={nonce},s={salt},i={}", credential.iterations);
        let awaited = AwaitedProof {
            mechanism,
            credential,
            channel_binding: BASE64_STANDARD.encode(first.header),
            client_nonce: first.nonce.to_owned(),
            nonce,
            transcript: format!("{},{challenge}", first.bare),
        };
        (awaited, challenge)
    }

    /// Returns the broker's final message if the client's final message proves the password.
    pub fn verify(&self, message: &[u8]) -> Option<String> {
        let (without_proof, proof) = as_text(message)?.rsplit_once(",p=")?;
        let proof = BASE64_STANDARD.decode(proof).ok()?;
        let mut attributes = without_proof.split(',');
        let binding = attributes.next()?.strip_prefix("c=")?;
        let nonce = attributes.next()?.strip_prefix("r=")?;
        // Before 2.6.1, librdkafka sends its own nonce twice.
        let is_ours = nonce == self.nonce
            || nonce.strip_prefix(self.client_nonce.as_str()) == Some(self.nonce.as_str());
        let is_unbound = binding == self.channel_binding || binding == NO_CHANNEL_BINDING;
        if !is_ours || !is_unbound || proof.len() != key_bytes(self.mechanism) {
            return None;
        }
        let signed = format!("{},{without_proof}", self.transcript);
        let client_key = xor(&proof, &sign(self.mechanism, &self.credential.stored_key, &signed));
        let is_proven = hash(self.mechanism, &client_key).ct_eq(&self.credential.stored_key);
        bool::from(is_proven).then(|| server_final(self.mechanism, &self.credential, &signed))
    }
}

/// Returns the client's first message.
pub(super) fn client_first(user: &str, nonce: &str) -> String {
    format!("n,,n={},r={nonce}", user.replace('=', "=3D").replace(',', "=2C"))
}

/// The client's final message, and the response by which the broker proves its own key.
pub(super) struct ClientFinal {
    pub message: String,
    expected_response: String,
}

impl ClientFinal {
    /// Runs PBKDF2. Returns `None` if the broker's first message is malformed, has another nonce,
    /// or has an iteration count that Kafka doesn't allow.
    pub fn new(
        mechanism: ScramMechanism,
        password: &Secret,
        client_first: &str,
        server_first: &[u8],
    ) -> Option<ClientFinal> {
        let (first, challenge) =
            (ClientFirst::parse(client_first.as_bytes())?, as_text(server_first)?);
        let mut attributes = challenge.split(',');
        let nonce = attributes.next()?.strip_prefix("r=")?;
        let salt = BASE64_STANDARD.decode(attributes.next()?.strip_prefix("s=")?).ok()?;
        let iterations = attributes.next()?.strip_prefix("i=")?.parse().ok()?;
        if !is_nonce(nonce.strip_prefix(first.nonce)?) || !ITERATIONS.contains(&iterations) {
            return None;
        }
        let salted = salt_password(mechanism, password, &salt, iterations);
        let credential = derive_credential(mechanism, &salted, salt, iterations);
        let without_proof = format!("c={NO_CHANNEL_BINDING},r={nonce}");
        let signed = format!("{},{challenge},{without_proof}", first.bare);
        let client_key = sign(mechanism, &salted, "Client Key");
        let proof = xor(&client_key, &sign(mechanism, &credential.stored_key, &signed));
        Some(ClientFinal {
            message: format!("{without_proof},p={}", BASE64_STANDARD.encode(proof)),
            expected_response: server_final(mechanism, &credential, &signed),
        })
    }

    /// Returns whether the broker's final message has the right signature.
    pub fn is_confirmed_by(&self, server_final: &[u8]) -> bool {
        let signature = server_final.split(|byte| *byte == b',').next().unwrap_or_default();
        signature.ct_eq(self.expected_response.as_bytes()).into()
    }
}

fn server_final(mechanism: ScramMechanism, credential: &ScramCredential, signed: &str) -> String {
    format!("v={}", BASE64_STANDARD.encode(sign(mechanism, &credential.server_key, signed)))
}

/// Splits `n,[a=NAME],REST` into the authorization id and the rest. OAUTHBEARER uses it too.
pub(super) fn split_gs2_header(message: &str) -> Option<(Option<String>, &str)> {
    match message.strip_prefix("n,")?.split_once(',')? {
        ("", rest) => Some((None, rest)),
        (id, rest) => Some((Some(unescape_name(id.strip_prefix("a=")?)?), rest)),
    }
}

fn unescape_name(escaped: &str) -> Option<String> {
    let mut parts = escaped.split('=');
    let mut name = parts.next()?.to_owned();
    for part in parts {
        match part.split_at_checked(2)? {
            ("2C", rest) => name.extend([",", rest]),
            ("3D", rest) => name.extend(["=", rest]),
            _ => return None,
        }
    }
    (!name.is_empty() && !name.contains('\0')).then_some(name)
}

fn as_text(message: &[u8]) -> Option<&str> {
    str::from_utf8(message).ok().filter(|text| text.len() <= MESSAGE_BYTES_MAX)
}

fn is_nonce(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}

pub(super) fn random_text() -> String {
    base36(random_bytes().to_vec())
}

pub(super) fn random_bytes() -> [u8; 32] {
    let mut random = [0; 32];
    SystemRandom::new().fill(&mut random).expect("the operating system must provide random bytes");
    random
}

/// Writes 130 bits of `number` in base 36, which is the form of the salts that Kafka's tools make.
fn base36(mut number: Vec<u8>) -> String {
    number.truncate(17);
    number[0] &= 0b11;
    let mut digits = Vec::new();
    while number.iter().any(|byte| *byte != 0) {
        let mut remainder = 0;
        for byte in &mut number {
            let dividend = remainder * 256 + u32::from(*byte);
            (*byte, remainder) = ((dividend / 36) as u8, dividend % 36);
        }
        digits.extend(char::from_digit(remainder, 36));
    }
    digits.into_iter().rev().collect()
}

fn hmac_algorithm(mechanism: ScramMechanism) -> hmac::Algorithm {
    match mechanism {
        ScramMechanism::Sha256 => hmac::HMAC_SHA256,
        ScramMechanism::Sha512 => hmac::HMAC_SHA512,
    }
}

/// Returns the length of a mechanism's keys and salted passwords.
pub(super) fn key_bytes(mechanism: ScramMechanism) -> usize {
    hmac_algorithm(mechanism).digest_algorithm().output_len()
}

fn sign(mechanism: ScramMechanism, key: &[u8], text: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac_algorithm(mechanism), key), text.as_bytes()).as_ref().to_vec()
}

fn hash(mechanism: ScramMechanism, bytes: &[u8]) -> Vec<u8> {
    digest::digest(hmac_algorithm(mechanism).digest_algorithm(), bytes).as_ref().to_vec()
}

fn xor(left: &[u8], right: &[u8]) -> Vec<u8> {
    left.iter().zip(right).map(|(left, right)| left ^ right).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHA_256: ScramMechanism = ScramMechanism::Sha256;
    // The example of RFC 7677, section 3.
    const CLIENT_NONCE: &str = "rOprNGfwEbeRWgbNEkqO";
    const SERVER_NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const SALT: &str = "W22ZaJ0SNY7soEsUEjb6gQ==";
    const PROOF: &str = "dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
    const SIGNATURE: &str = "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=";

    fn example(server_nonce: &str) -> (AwaitedProof, String, Vec<u8>) {
        let salt = BASE64_STANDARD.decode(SALT).expect("Base64");
        let salted = salt_password(SHA_256, &Secret::new("pencil"), &salt, 4096);
        let credential = derive_credential(SHA_256, &salted, salt, 4096);
        let first = client_first("user", CLIENT_NONCE);
        let first = ClientFirst::parse(first.as_bytes()).expect("a valid message");
        let (awaited, challenge) = AwaitedProof::new(SHA_256, &first, credential, server_nonce);
        (awaited, challenge, salted)
    }

    fn respond(challenge: &str) -> Option<ClientFinal> {
        let first = client_first("user", CLIENT_NONCE);
        ClientFinal::new(SHA_256, &Secret::new("pencil"), &first, challenge.as_bytes())
    }

    #[test]
    fn both_ends_send_the_messages_of_rfc_7677() {
        let (server, challenge, _) = example(SERVER_NONCE);
        assert_eq!(challenge, format!("r={CLIENT_NONCE}{SERVER_NONCE},s={SALT},i=4096"));
        let client = respond(&challenge).unwrap();
        assert_eq!(client.message, format!("c=biws,r={CLIENT_NONCE}{SERVER_NONCE},p={PROOF}"));
        assert_eq!(server.verify(client.message.as_bytes()).as_deref(), Some(SIGNATURE));
        assert!(client.is_confirmed_by(SIGNATURE.as_bytes()));
        assert!(!client.is_confirmed_by(b"") && !client.is_confirmed_by(b"v=AAAA"));
        let (later_login, ..) = example("another");
        assert_eq!(later_login.verify(client.message.as_bytes()), None);
    }

    #[test]
    fn a_correct_proof_counts_only_with_this_logins_nonce_and_no_channel_binding() {
        let (server, _, salted) = example("S");
        let cases = [
            (format!("c=biws,r={CLIENT_NONCE}S"), true),
            (format!("c=biws,r={CLIENT_NONCE}{CLIENT_NONCE}S"), true),
            (format!("c=biws,r=x{CLIENT_NONCE}S"), false),
            (format!("c=biws,r={CLIENT_NONCE}"), false),
            (format!("c=eSws,r={CLIENT_NONCE}S"), false),
        ];
        for (without_proof, is_accepted) in cases {
            let signed = format!("{},{without_proof}", server.transcript);
            let signature = sign(SHA_256, &server.credential.stored_key, &signed);
            let proof = xor(&sign(SHA_256, &salted, "Client Key"), &signature);
            let message = format!("{without_proof},p={}", BASE64_STANDARD.encode(proof));
            assert_eq!(server.verify(message.as_bytes()).is_some(), is_accepted, "{message}");
        }
    }

    #[test]
    fn a_client_rejects_a_foreign_nonce_and_extreme_iteration_counts() {
        let ours = format!("{CLIENT_NONCE}S");
        for (nonce, count) in [("other", 4096), (CLIENT_NONCE, 4096), (&ours, 1), (&ours, 1 << 30)]
        {
            assert!(respond(&format!("r={nonce},s={SALT},i={count}")).is_none(), "{nonce} {count}");
        }
    }

    #[test]
    fn a_first_message_is_parsed_by_the_grammar() {
        let cases = [
            (client_first("a=2C,é", "x"), Some("a=2C,é")),
            ("n,a=u,n=u,r=x,some=extension".to_owned(), Some("u")),
            ("n,,n=,r=x".to_owned(), None),
            ("n,,n=a=b,r=x".to_owned(), None),
            ("n,,n=u,r=".to_owned(), None),
            ("n,,m=mandatory,n=u,r=x".to_owned(), None),
            ("p=tls-unique,,n=u,r=x".to_owned(), None),
            (client_first("u", &"x".repeat(MESSAGE_BYTES_MAX)), None),
        ];
        for (message, user) in cases {
            let parsed = ClientFirst::parse(message.as_bytes()).map(|first| first.user);
            assert_eq!(parsed.as_deref(), user, "{message}");
        }
    }

    #[test]
    fn salts_have_130_bits_in_base_36() {
        let mut number = vec![0; 17];
        number[15..].copy_from_slice(&(36_u16 * 36 + 35).to_be_bytes());
        assert_eq!(base36(number), "10z");
        assert_eq!(base36(vec![0xff; 32]).len(), 26);
    }
}
