need openssl
