need prometheus openssl
