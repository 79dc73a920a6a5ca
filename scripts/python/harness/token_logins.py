"""Settings and client files for logins with unsigned tokens, on a SASL_PLAINTEXT listener."""

import base64
import json
from pathlib import Path

GROUPS_KEY = "sasl.oauthbearer.groups.claim.name"
AUTHORIZER = ["authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
              "super.users=User:ANONYMOUS"]
HANDLER = ("org.apache.kafka.common.security.oauthbearer.internals.unsecured."
           "OAuthBearerUnsecuredValidatorCallbackHandler")
TOKENS = ["sasl.enabled.mechanisms=OAUTHBEARER", f"sasl.server.callback.handler.class={HANDLER}"]


def client_file(home: Path, user: str, groups: list[str] | None) -> Path:
    """Writes a file for --command-config. With None, the token lacks the claim `groups`."""
    claims = {"sub": user, "exp": 9_999_999_999, **({} if groups is None else {"groups": groups})}
    parts = [json.dumps(part).encode() for part in ({"alg": "none"}, claims)]
    token, client = home / f"{user}.token", home / f"{user}.properties"
    token.write_bytes(b"".join(base64.urlsafe_b64encode(it).rstrip(b"=") + b"." for it in parts))
    client.write_text("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=OAUTHBEARER\n"
                      f"sasl.oauthbearer.token.endpoint.url=file:{token}\n")
    return client
