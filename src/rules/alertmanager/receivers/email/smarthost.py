"""Mail servers on loopback, for tests. Prints their ports, then each mail as a client reads it, until stdin closes."""

import asyncio
import email
import email.policy
import hmac
import json
import logging
import ssl
import sys

from aiosmtpd.smtp import SMTP, AuthResult


def authenticate(server, session, envelope, mechanism, login):
    if (login.login, login.password) == (b"pager", b"open sesame"):
        return AuthResult(success=True, auth_data=mechanism)
    return AuthResult(success=False, handled=False, message=f"535 {login.password.decode()} is wrong")


class Handler:
    async def auth_CRAM__MD5(self, server, arguments):
        proof = b"pager " + hmac.new(b"open sesame", b"<1@test>", "md5").hexdigest().encode()
        return AuthResult(success=await server.challenge_auth("<1@test>") == proof, handled=False, auth_data="CRAM-MD5")

    async def handle_RCPT(self, server, session, envelope, address, options):
        if address[:3].isdigit():
            return f"{address[:3]} refused"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        mail = email.message_from_bytes(envelope.content, policy=email.policy.default)
        if mail["X-Reply"]:
            return str(mail["X-Reply"])
        seen = {
            "smtp": [
                f"EHLO {session.host_name}",
                " ".join([f"MAIL FROM:<{envelope.mail_from}>", *envelope.mail_options]),
                *(f"RCPT TO:<{address}>" for address in envelope.rcpt_tos),
            ],
            "tls": server.transport.get_extra_info("ssl_object") is not None,
            "login": session.auth_data,
            "headers": dict(mail.items()),
            "parts": [[part.get_content_type(), part.get_content()] for part in mail.iter_parts()],
        }
        print(json.dumps(seen), flush=True)
        return "250 queued"

    async def handle_QUIT(self, server, session, envelope):
        return "421 this must not undo a delivery"


class OldSMTP(SMTP):
    async def smtp_EHLO(self, hostname):
        await self.push("502 unknown command")

    async def push(self, status):
        await super().push(b"250 accept\xe9" if status == "250 queued" else status)


async def main():
    logging.disable()
    loop = asyncio.get_running_loop()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(sys.argv[1])

    async def listen(implicit_tls=None, protocol=SMTP, **options):
        def connection():
            return protocol(Handler(), hostname="test", authenticator=authenticate, **options)

        server = await loop.create_server(connection, "127.0.0.1", 0, ssl=implicit_tls)
        return server.sockets[0].getsockname()[1]

    ports = {
        "plain": await listen(),
        "old": await listen(protocol=OldSMTP),
        "starttls": await listen(tls_context=tls, require_starttls=True, auth_required=True),
        "implicit": await listen(tls, auth_require_tls=False, auth_exclude_mechanism=["PLAIN"]),
    }
    print(json.dumps(ports), flush=True)
    await asyncio.to_thread(sys.stdin.read)


asyncio.run(main())
