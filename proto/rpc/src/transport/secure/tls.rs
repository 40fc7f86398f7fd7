//! TLS 1.3 between nodes. Both sides present a self-signed certificate for their Ed25519 key, and are identified by that key alone. Names, dates
//! and issuers are ignored. Sessions are never resumed, so every connection proves possession of the key.
//!
//! On a local socket ([`SocketKind::LocalSocket`]), TLS ends after its handshake and the stream continues in plaintext. Neither side may have read
//! beyond the last record by then, so they take turns:
//!
//! ```text
//! dialled    handshake …                   | waits        | TLS ends, one plain byte | …
//! accepted             … handshake, one byte | TLS ends, waits                       | …
//! ```

use super::{Secure, SecureError, Secured, SocketKind};
use crate::roster::identity::{Identity, TLS_NAME};
use async_trait::async_trait;
use hayloft_common::env::BoxStream;
use hayloft_common::id::NodeId;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{AlertDescription, ConnectionCommon, Error, SignatureScheme};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, ServerConfig};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use std::sync::{Arc, OnceLock};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// SubjectPublicKeyInfo of an Ed25519 key up to the key itself (RFC 8410).
const ED25519_SPKI: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
/// Label under which both sides derive the session's binding (RFC 8446 §7.5).
const EXPORTER_LABEL: &[u8] = b"EXPORTER-hayloft-rpc-v1";
/// The byte with which each side marks the end of TLS.
const END_OF_TLS: u8 = b'.';
/// The size of the TLS send buffer. It is four times rustls's default, so that a block takes fewer writes and wakes the reader less often.
const SEND_BUFFER_BYTES: usize = 256 << 10;

/// [`Secure`] with rustls.
pub struct TlsSecure {
    id: NodeId,
    provider: Arc<CryptoProvider>,
    certificate: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
    acceptor: tokio_rustls::TlsAcceptor,
    name: ServerName<'static>,
}

impl TlsSecure {
    pub fn new(identity: &Identity) -> Result<Self, SecureError> {
        let provider = Arc::new(provider());
        let verifier = Arc::new(KeyVerifier::new(provider.clone(), None));
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(vec![identity.certificate()], identity.private_key())?;
        server.send_tls13_tickets = 0;
        Ok(Self {
            id: identity.id(),
            provider,
            certificate: identity.certificate(),
            key: identity.private_key(),
            acceptor: Arc::new(server).into(),
            name: ServerName::try_from(TLS_NAME).map_err(|e| Error::General(e.to_string()))?,
        })
    }
}

#[async_trait]
impl Secure for TlsSecure {
    async fn client(
        &self,
        stream: BoxStream,
        socket_kind: SocketKind,
        expect: Option<NodeId>,
    ) -> Result<Secured, SecureError> {
        // One verifier per connection, because it holds the expected key and records the presented one.
        let verifier = Arc::new(KeyVerifier::new(self.provider.clone(), expect));
        let mut config = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_auth_cert(vec![self.certificate.clone()], self.key.clone_key())?;
        config.resumption = rustls::client::Resumption::disabled();
        config.enable_sni = false;
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let connected = connector.connect(self.name.clone(), stream).await;
        if let (Some(expected), Some(&found)) = (expect, verifier.seen.get())
            && expected != found
        {
            return Err(SecureError::WrongPeer { expected, found });
        }
        let mut stream = connected?;
        let (peer, binding) = finish_session(stream.get_mut().1, socket_kind)?;
        let stream: BoxStream = match socket_kind {
            SocketKind::Network => Box::new(stream),
            SocketKind::LocalSocket => {
                check_end_of_tls(stream.read_u8().await?)?;
                let mut plaintext = stream.into_inner().0;
                plaintext.write_u8(END_OF_TLS).await?;
                plaintext
            }
        };
        Ok(Secured { stream, peer, binding })
    }

    async fn server(&self, stream: BoxStream, socket_kind: SocketKind) -> Result<Secured, SecureError> {
        let mut stream = self.acceptor.accept(stream).await.map_err(|error| {
            // The alert that a client sends when its `KeyVerifier` expected another node.
            match error.get_ref().and_then(|inner| inner.downcast_ref()) {
                Some(Error::AlertReceived(AlertDescription::AccessDenied)) => SecureError::NotExpected,
                _ => error.into(),
            }
        })?;
        let (peer, binding) = finish_session(stream.get_mut().1, socket_kind)?;
        let stream: BoxStream = match socket_kind {
            SocketKind::Network => Box::new(stream),
            SocketKind::LocalSocket => {
                stream.write_u8(END_OF_TLS).await?;
                stream.flush().await?;
                let mut plaintext = stream.into_inner().0;
                check_end_of_tls(plaintext.read_u8().await?)?;
                plaintext
            }
        };
        Ok(Secured { stream, peer, binding })
    }

    fn local_id(&self) -> NodeId {
        self.id
    }
}

/// aws-lc-rs with AES-GCM first, or ChaCha20 first where the processor has no AES instructions (small
/// ARM boards): the dialling side's order decides.
fn provider() -> CryptoProvider {
    use aws_lc_rs::cipher_suite::{
        TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
    };
    let mut suites = vec![TLS13_AES_256_GCM_SHA384, TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256];
    if !has_aes() {
        suites.rotate_right(1);
    }
    CryptoProvider { cipher_suites: suites, ..aws_lc_rs::default_provider() }
}

#[cfg(target_arch = "x86_64")]
fn has_aes() -> bool {
    std::arch::is_x86_feature_detected!("aes")
}

#[cfg(target_arch = "aarch64")]
fn has_aes() -> bool {
    std::arch::is_aarch64_feature_detected!("aes")
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
fn has_aes() -> bool {
    false
}

fn check_end_of_tls(byte: u8) -> std::io::Result<()> {
    if byte == END_OF_TLS {
        return Ok(());
    }
    Err(std::io::Error::other(
        "the peer does not see this connection as a local socket: a proxy may be in between",
    ))
}

/// Configures a session after its handshake. Returns the peer's ID and the channel binding.
fn finish_session<Side>(
    session: &mut ConnectionCommon<Side>,
    socket_kind: SocketKind,
) -> Result<(NodeId, [u8; 32]), SecureError> {
    session.set_buffer_limit(Some(SEND_BUFFER_BYTES));
    let certificate = session.peer_certificates().and_then(<[_]>::first);
    let peer = key_of(certificate.ok_or(SecureError::NoCertificate)?)?;
    // If the two sides disagree on the kind of socket, their bindings differ and they refuse each other.
    let context: Option<&[u8]> = match socket_kind {
        SocketKind::Network => None,
        SocketKind::LocalSocket => Some(b"local socket"),
    };
    Ok((peer, session.export_keying_material([0; 32], EXPORTER_LABEL, context)?))
}

/// The Ed25519 key in a certificate.
fn key_of(certificate: &CertificateDer<'_>) -> Result<NodeId, Error> {
    let parsed = ParsedCertificate::try_from(certificate)?;
    let spki = parsed.subject_public_key_info();
    spki.strip_prefix(&ED25519_SPKI)
        .and_then(|key| NodeId::try_from(key).ok())
        .ok_or(Error::InvalidCertificate(CertificateError::BadEncoding))
}

/// Accepts any Ed25519 certificate, or only the expected one; the handshake signature then proves that
/// the peer holds its key.
#[derive(Debug)]
struct KeyVerifier {
    provider: Arc<CryptoProvider>,
    expect: Option<NodeId>,
    seen: OnceLock<NodeId>,
}

impl KeyVerifier {
    fn new(provider: Arc<CryptoProvider>, expect: Option<NodeId>) -> Self {
        Self { provider, expect, seen: OnceLock::new() }
    }
}

impl ServerCertVerifier for KeyVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let found = key_of(end_entity)?;
        let _ = self.seen.set(found);
        if self.expect.is_some_and(|expected| expected != found) {
            return Err(Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported between nodes".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}

impl ClientCertVerifier for KeyVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        key_of(end_entity)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported between nodes".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}
