//! Sends the requests of `tidelog schema`, and turns the registry's errors into exit codes.

use std::time::Duration;

use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use tidelog_admin::{
    advice::{ConnectionFlags, SuggestedCommand, suggest},
    command_error::{Exit, Failure},
};
use tidelog_records::{
    RegistryClient, RegistrySettings, SchemaCodec, SchemaSubmission, SendError, encode_subject,
};

use super::CommonArgs;
use crate::{
    cluster_connection::connect,
    common_args::Output,
    connection_flags, output, prompt,
    schema_registry::{DECODER_BYTES_MAX, built_in, invalid},
};

const RESPONSE_BYTES_MAX: u64 = 256 << 20;

pub(super) struct Api {
    client: RegistryClient,
    timeout: Duration,
    /// The flag that names the file with the login.
    login_flag: &'static str,
    pub output: Output,
    /// The flags with which a suggested command reaches the same registry.
    flags: ConnectionFlags,
    is_named: bool,
    pub codec: SchemaCodec,
}

impl Api {
    /// Uses `--schema-registry`, or else the brokers' own.
    pub async fn open(
        CommonArgs { brokers, registry, output }: &CommonArgs,
    ) -> Result<Api, Failure> {
        let named = registry.named(brokers);
        let is_named = named.is_some();
        let settings = match named {
            Some(named) => named,
            None => {
                built_in(&mut connect(brokers).await?, brokers).await?.ok_or_else(no_registry)?.0
            }
        };
        let client = RegistryClient::new(&settings).map_err(invalid)?;
        prompt::set_target(&format!("Schema registry {}", client.url));
        let codec = SchemaCodec::new(settings, DECODER_BYTES_MAX);
        Ok(Api {
            client,
            codec,
            timeout: brokers.timeout,
            output: *output,
            flags: connection_flags::of(brokers),
            is_named,
            login_flag: "--command-config",
        })
    }

    /// Opens the registry that `compare` compares with this one.
    pub fn open_source(&self, settings: &RegistrySettings) -> Result<Api, Failure> {
        let usage = |why: &str| Failure::new(Exit::Usage, format!("SOURCE: {why}"));
        let client = RegistryClient::new(settings).map_err(|why| usage(&why))?;
        if client.url == self.client.url {
            return Err(usage("both registries have this URL")
                .tip("name the new one with --schema-registry URL"));
        }
        let codec = SchemaCodec::new(settings.clone(), DECODER_BYTES_MAX);
        Ok(Api {
            client,
            codec,
            timeout: self.timeout,
            output: self.output,
            flags: ConnectionFlags::default(),
            is_named: true,
            login_flag: "--source-config",
        })
    }

    /// Suggests a command for this registry.
    pub fn suggest(&self, words: &str) -> SuggestedCommand {
        let command = suggest(words).with_flags(&self.flags);
        if self.is_named { command.flag("schema-registry", &self.client.url) } else { command }
    }

    pub fn get(&self, path: &str) -> Result<Value, Failure> {
        self.send("GET", path, None)
    }

    /// Like [`Api::get`], but fails if the response has another form.
    pub fn get_as<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        self.parse(path, self.get(path)?)
    }

    /// Sends a schema, and fails if the response has another form than `T`.
    pub fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        schema: &SchemaSubmission,
    ) -> Result<T, Failure> {
        self.parse(path, self.send("POST", path, Some(&schema.request_body()))?)
    }

    fn parse<T: DeserializeOwned>(&self, path: &str, response: Value) -> Result<T, Failure> {
        serde_json::from_value(response).map_err(|why| {
            let text = format!("{}{path} has sent an unexpected response: {why}", self.client.url);
            Failure::new(Exit::Failed, text).tip("check that the URL is a schema registry's")
        })
    }

    pub fn send(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value, Failure> {
        let url = &self.client.url;
        let sent = self.client.send((method, path), body, self.timeout, RESPONSE_BYTES_MAX);
        let (status, body) = sent.map_err(|error| {
            let why = match error {
                SendError::TooLarge => {
                    format!("its response has over {} MiB", RESPONSE_BYTES_MAX >> 20)
                }
                SendError::TimedOut if method == "GET" => "it has not responded in time".to_owned(),
                SendError::TimedOut => {
                    "it has not responded in time, and may still make the change".to_owned()
                }
                SendError::Unreachable(why) => why,
            };
            Failure::new(Exit::Unavailable, format!("cannot use the schema registry {url}: {why}"))
        })?;
        let body = serde_json::from_slice::<Value>(&body);
        let message = body.as_ref().ok().and_then(|it| it["message"].as_str().map(str::to_owned));
        let exit = match (status, body) {
            (200, Ok(body)) => return Ok(body),
            (401 | 403, _) => Exit::Refused,
            // Any web server can respond with 404.
            (404, Ok(body)) if body["error_code"].as_u64() > Some(40_400) => Exit::NotFound,
            (500.., _) => Exit::Unavailable,
            _ => Exit::Failed,
        };
        let other = || {
            format!("{url} has responded with the status {status}, and not as a schema registry")
        };
        let failure = Failure::new(exit, message.unwrap_or_else(other));
        Err(if status == 401 {
            failure.tip(format!("{} FILE has the login", self.login_flag))
        } else {
            failure
        })
    }

    /// Prints a result as JSON, or its text for people.
    pub fn print<R: Serialize>(
        &self,
        result: &R,
        text: impl FnOnce(&R) -> String,
    ) -> Result<(), Failure> {
        match self.output {
            Output::Json => output::json(result),
            Output::Table => output::text(&text(result)),
        }
    }
}

/// Returns `None` in place of the error that the registry lacks something.
pub(super) fn optional<T>(result: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match result {
        Err(Failure::Message { exit: Exit::NotFound, .. }) => Ok(None),
        other => other.map(Some),
    }
}

/// Returns a subject as a segment of a path. An empty one would address something else.
pub(super) fn segment(subject: &str) -> Result<String, Failure> {
    if subject.is_empty() {
        return Err(Failure::new(Exit::Usage, "SUBJECT: expected at least one character"));
    }
    Ok(encode_subject(subject))
}

fn no_registry() -> Failure {
    Failure::new(
        Exit::Unavailable,
        "the broker names no schema registry that this client can reach",
    )
    .tip("start the nodes with registry.listener=HOST:8081, or pass --schema-registry URL")
}
