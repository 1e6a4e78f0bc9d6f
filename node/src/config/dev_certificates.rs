//! The certificates of `triune dev --tls`. They are valid only for loopback, and the CA's key is never saved.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose};

use super::sections::PEER_NAME;

/// The directory `tls` beside the members' data.
pub(crate) struct DevCertificates(String);

impl DevCertificates {
    pub(crate) fn under(root: &str) -> Self {
        Self(format!("{}/tls", root.trim_end_matches('/')))
    }

    /// Returns the path of a file. `name` is `ca`, `member`, `member-key`, `client` or `client-key`.
    pub(crate) fn path(&self, name: &str) -> String {
        format!("{}/{name}.pem", self.0)
    }

    /// Writes the certificates. Keeps an existing directory, so that running clients can reconnect after a restart.
    pub(crate) fn create(&self) -> anyhow::Result<()> {
        if !Path::new(&self.0).exists() {
            // The rename makes all files appear atomically, so an interrupted run leaves no incomplete set.
            let partial = Self(format!("{}.{}", self.0, std::process::id()));
            DirBuilder::new().recursive(true).mode(0o700).create(&partial.0)?;
            partial.write()?;
            fs::rename(partial.0, &self.0)?;
        }
        Ok(())
    }

    fn write(&self) -> anyhow::Result<()> {
        let mut ca = CertificateParams::default();
        ca.distinguished_name.push(DnType::CommonName, "Triune development CA");
        ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        ca.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;
        fs::write(self.path("ca"), ca.pem())?;

        let hosts = ["localhost", "127.0.0.1", "::1", PEER_NAME].map(String::from).to_vec();
        let member = ("member", PEER_NAME, hosts, vec![ServerAuth, ClientAuth]);
        for (file, name, hosts, usages) in [member, ("client", "root", Vec::new(), vec![ClientAuth])] {
            let mut params = CertificateParams::new(hosts)?;
            let key = KeyPair::generate()?;
            params.distinguished_name.push(DnType::CommonName, name);
            params.extended_key_usages = usages;
            // Python 3.13 rejects a certificate without it.
            params.use_authority_key_identifier_extension = true;
            fs::write(self.path(file), params.signed_by(&key, &ca)?.pem())?;
            fs::write(self.path(&format!("{file}-key")), key.serialize_pem())?;
        }
        Ok(())
    }
}
