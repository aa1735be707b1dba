//! Encrypts tenants' Alertmanager configurations, which hold secrets, under `archive.key_file` (`format.md`).

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};

use metrolith_alerting::alertmanager::messages::Config;
use metrolith_model::error::{Error, Kind};

const MIN_KEY_BYTES: usize = 32;

pub struct Key {
    cipher: RandomizedNonceKey,
    /// Tells keys apart, without revealing them.
    pub id: [u8; 32],
}

impl Key {
    /// `None` if the setting is empty.
    pub fn read(path: &str) -> Result<Option<Self>, Error> {
        let invalid = |reason: String| Error::new(Kind::Invalid, format!("setting archive.key_file: {path}: {reason}"));
        let read = || Self::of(&std::fs::read(path).map_err(|e| e.to_string())?);
        (!path.is_empty()).then(read).transpose().map_err(invalid)
    }

    fn of(file: &[u8]) -> Result<Self, String> {
        let secret = file.strip_prefix("\u{feff}".as_bytes()).unwrap_or(file).trim_ascii();
        if secret.len() < MIN_KEY_BYTES {
            return Err(format!("has fewer than {MIN_KEY_BYTES} characters: fill it with `openssl rand -hex 32`"));
        }
        let key = Sha256::digest(secret);
        let cipher = RandomizedNonceKey::new(&AES_256_GCM, &key).map_err(|e| e.to_string())?;
        Ok(Self { cipher, id: Sha256::digest(key).into() })
    }

    pub(crate) fn encrypt(&self, tenant: &str, config: &Config) -> Result<Bytes, Error> {
        let mut text = config.encode_to_vec();
        let nonce = self.cipher.seal_in_place_append_tag(Aad::from(tenant), &mut text);
        let nonce =
            nonce.map_err(|e| Error::new(Kind::Internal, format!("encrypt the receivers of tenant {tenant}: {e}")))?;
        Ok([&nonce.as_ref()[..], &text].concat().into())
    }

    pub(crate) fn decrypt(&self, tenant: &str, encrypted: &[u8]) -> Option<Config> {
        let (nonce, text) = encrypted.split_first_chunk::<NONCE_LEN>()?;
        Config::decode(&*self.cipher.open_in_place(Nonce::from(nonce), Aad::from(tenant), &mut text.to_vec()).ok()?)
            .ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_key_and_tenant_decrypt_however_the_file_was_saved() {
        let (secret, config) = ("k".repeat(32), Config { text: "password".into(), templates: Vec::new() });
        let key = |file: String| Key::of(file.as_bytes()).unwrap();
        let encrypted = key(secret.clone()).encrypt("a", &config).unwrap();
        assert_eq!(key(format!("\u{feff}{secret}\r\n")).decrypt("a", &encrypted), Some(config));
        assert_eq!(key(secret.clone()).decrypt("b", &encrypted), None);
        assert_eq!(key(secret + "2").decrypt("a", &encrypted), None);
        assert!(Key::of(b"short").is_err());
    }
}
