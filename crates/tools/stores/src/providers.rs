//! Builds the client for S3, Google Cloud Storage or Azure from options, environment variables and
//! credentials.
//!
//! The `object_store` crate falls back to the machine's metadata service if it finds no other
//! credentials. So each function here checks that it will find some, unless `--credentials
//! instance` was given.
//!
//! The provider-specific functions share these steps: `file` reads the variables of
//! `--credentials-file`, `settings` combines them with the environment's, and `require` fails if
//! there are no credentials. `endpoint` returns the URL of a custom server, and whether it is
//! *plain* (without TLS).

use std::sync::Arc;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as S3};
use object_store::azure::{AzureConfigKey as Azure, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey as Google};
use object_store::{Certificate, ClientOptions, ObjectStore, RetryConfig};

use crate::location::{Bucket, Provider};
use crate::proxy::Connector;
use crate::secrets::{Secrets, Text, google_default_file};
use crate::variables::Variables;
use crate::{Credentials, Error, StoreArgs};

/// The client of a bucket.
pub(crate) type Objects = Arc<dyn ObjectStore>;

/// A client, and the URL of its server unless the name of the bucket implies that.
type Built = (Objects, Option<String>);

/// The inputs of a client.
#[derive(Clone)]
pub(crate) struct Setup {
    pub(crate) bucket: Bucket,
    pub(crate) args: StoreArgs,
    pub(crate) environment: Variables,
    pub(crate) secrets: Secrets,
    /// Whether uploads to S3 have a checksum even if `AWS_CHECKSUM_ALGORITHM` is not set.
    pub(crate) has_checksums: bool,
}

impl Setup {
    /// Returns the client for the bucket. It sends no request.
    pub(crate) fn connect(&self) -> Result<Built, Error> {
        // An error means that a crypto provider is installed already. `ring` is deprecated because
        // it lacks post-quantum algorithms, but the other provider needs cmake.
        #[allow(deprecated)]
        let _ = rustls::crypto::ring::default_provider().install_default();
        match self.bucket.provider {
            Provider::S3 => self.s3(),
            Provider::Google => self.google(),
            Provider::Azure => self.azure(),
        }
    }

    fn s3(&self) -> Result<Built, Error> {
        let file = self.file("AWS_")?;
        let mut builder = AmazonS3Builder::new().with_client_options(self.client_options()?);
        let is_secret = |key: &S3| {
            matches!(key, S3::AccessKeyId | S3::SecretAccessKey | S3::Token | S3::RoleArn)
        };
        // A bucket with Object Lock refuses uploads without a checksum.
        let mut checksum = self.has_checksums.then_some("sha256");
        for (key, value) in self.settings(&file, "AWS_", is_secret) {
            match key {
                S3::Checksum => checksum = Some(value),
                _ => builder = builder.with_config(key, value),
            }
        }
        if let Some(algorithm) = checksum.filter(|name| !name.eq_ignore_ascii_case("none")) {
            builder = builder.with_config(S3::Checksum, algorithm);
        }
        let has = |key: S3| builder.get_config_value(&key).is_some();
        let has_keys = has(S3::AccessKeyId) && has(S3::SecretAccessKey);
        let has_identity = has(S3::WebIdentityTokenFile) && has(S3::RoleArn);
        self.require(has_keys || has_identity, "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")?;
        let set = [S3::S3Endpoint, S3::Endpoint].map(|key| builder.get_config_value(&key));
        let endpoint = self.endpoint(set.into_iter().flatten().next())?;
        if let Some((url, is_plain)) = endpoint.clone() {
            builder = builder.with_config(S3::S3Endpoint, url).with_allow_http(is_plain);
            if is_plain && has_keys {
                // Without TLS, the machine need not have any system certificates.
                let key = S3::Client(object_store::ClientConfigKey::NoSystemCertificates);
                builder = builder.with_config(key, "true");
            }
        }
        // Not every compatible server can delete several objects in one request.
        let builder = builder.with_config(S3::DisableBulkDelete, "true");
        let builder = builder.with_http_connector(Connector::new(&self.environment));
        self.built(
            endpoint.map(|(url, _)| url),
            builder.with_bucket_name(&self.bucket.name).with_retry(no_retries()).build(),
        )
    }

    fn google(&self) -> Result<Built, Error> {
        let key_file =
            self.secrets.credentials.as_ref().filter(|file| file.text.trim().starts_with('{'));
        let file = if key_file.is_some() { Variables::default() } else { self.file("GOOGLE_")? };
        let mut builder =
            GoogleCloudStorageBuilder::new().with_client_options(self.client_options()?);
        let secrets = [
            Google::ServiceAccount,
            Google::ServiceAccountKey,
            Google::ApplicationCredentials,
            Google::BearerToken,
        ];
        for (key, value) in self.settings(&file, "GOOGLE_", |key| secrets.contains(key)) {
            builder = builder.with_config(key, value);
        }
        match key_file {
            Some(file) if file.text.contains("\"private_key\"") => {
                builder = builder.with_service_account_key(&file.text);
            }
            // The library reads this kind itself.
            Some(file) if file.is_regular => {
                builder = builder.with_application_credentials(file.path.to_string_lossy())
            }
            Some(_) => {
                let reason = "a pipe must hold the key of a service account; give a regular file";
                return Err(Error(format!("--credentials-file: {reason}")));
            }
            None => {}
        }
        let mut has_some = secrets.iter().any(|key| builder.get_config_value(key).is_some());
        let default_file = google_default_file(&self.environment);
        if let Some(path) = default_file.filter(|_| !has_some && self.uses_environment()) {
            builder = builder.with_application_credentials(path.to_string_lossy());
            has_some = true;
        }
        self.require(has_some, "GOOGLE_APPLICATION_CREDENTIALS")?;
        let endpoint = self.endpoint(builder.get_config_value(&Google::BaseUrl))?;
        if let Some((url, is_plain)) = endpoint.clone() {
            let key = Google::Client(object_store::ClientConfigKey::AllowHttp);
            builder =
                builder.with_config(Google::BaseUrl, url).with_config(key, is_plain.to_string());
        }
        let builder = builder.with_http_connector(Connector::new(&self.environment));
        self.built(
            endpoint.map(|(url, _)| url),
            builder.with_bucket_name(&self.bucket.name).with_retry(no_retries()).build(),
        )
    }

    fn azure(&self) -> Result<Built, Error> {
        let file = self.file("AZURE_")?;
        let mut builder = MicrosoftAzureBuilder::new().with_client_options(self.client_options()?);
        let kinds = [
            (Azure::Token, "bearer_token"),
            (Azure::AccessKey, "access_key"),
            (Azure::FederatedTokenFile, "workload_identity"),
            (Azure::ClientSecret, "client_secret"),
            (Azure::SasKey, "sas_token"),
        ];
        let is_secret = |key: &Azure| kinds.iter().any(|(secret, _)| secret == key);
        for (key, value) in self.settings(&file, "AZURE_", is_secret) {
            builder = builder.with_config(key, value);
        }
        // The names that the provider's own tools use.
        let usual = |name: &str| file.get(name).or_else(|| self.environment.get(name));
        if let Some(account) = usual("AZURE_STORAGE_ACCOUNT") {
            builder = builder.with_account(account);
        }
        let secrets = if self.uses_environment() { &self.environment } else { &file };
        if let Some(key) = secrets.get("AZURE_STORAGE_KEY") {
            builder = builder.with_access_key(key);
        }
        if let Some(url) = usual("IDENTITY_ENDPOINT") {
            builder = builder.with_msi_endpoint(url);
        }
        let Some(account) = builder.get_config_value(&Azure::AccountName) else {
            let bucket = &self.bucket;
            return Err(Error(format!(
                "{bucket} needs a storage account; set AZURE_STORAGE_ACCOUNT"
            )));
        };
        let kind = kinds.iter().find(|(key, _)| builder.get_config_value(key).is_some());
        self.require(kind.is_some(), "AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN")?;
        let kind = kind.map_or("managed_identity", |(_, kind)| kind);
        builder = builder.with_config(Azure::CredentialType, kind);
        let endpoint = self.endpoint(builder.get_config_value(&Azure::Endpoint))?;
        if let Some((url, is_plain)) = endpoint.clone() {
            builder = builder.with_endpoint(url).with_allow_http(is_plain);
        }
        let builder = builder.with_http_connector(Connector::new(&self.environment));
        // Containers in different accounts can have the same name.
        let usual = format!("https://{account}.blob.core.windows.net");
        self.built(
            Some(endpoint.map_or(usual, |(url, _)| url)),
            builder.with_container_name(&self.bucket.name).with_retry(no_retries()).build(),
        )
    }

    fn uses_environment(&self) -> bool {
        self.args.credentials == Credentials::Environment && self.args.credentials_file.is_none()
    }

    /// Returns the variables of `--credentials-file`.
    fn file(&self, prefix: &str) -> Result<Variables, Error> {
        let Some(Text { path, text, .. }) = &self.secrets.credentials else {
            return Ok(Variables::default());
        };
        let profile = self.environment.get("AWS_PROFILE").unwrap_or("default");
        Variables::parse(text, profile, prefix)
            .map_err(|reason| Error(format!("--credentials-file {path:?}: {reason}")))
    }

    /// Returns the settings of the environment, and then those of the file. The environment's
    /// credentials are left out if others were chosen, so that the two never mix.
    fn settings<'a, K: std::str::FromStr>(
        &'a self,
        file: &'a Variables,
        prefix: &str,
        is_secret: impl Fn(&K) -> bool,
    ) -> Vec<(K, &'a str)> {
        let mut settings = self.environment.settings(prefix);
        settings.retain(|(key, _)| self.uses_environment() || !is_secret(key));
        settings.extend(file.settings(prefix));
        settings
    }

    fn require(&self, has_credentials: bool, usual: &str) -> Result<(), Error> {
        let bucket = &self.bucket;
        match &self.args.credentials_file {
            _ if has_credentials || self.args.credentials == Credentials::Instance => Ok(()),
            Some(path) => Err(Error(format!(
                "--credentials-file {path:?} has no credentials for {bucket}; it must set {usual}"
            ))),
            None => Err(Error(format!(
                "there are no credentials for {bucket}; set {usual}, give --credentials-file, or \
                 use this machine's identity with --credentials instance"
            ))),
        }
    }

    /// Returns the URL of the server if it is not the provider's, and whether it is without TLS.
    fn endpoint(&self, of_variables: Option<String>) -> Result<Option<(String, bool)>, Error> {
        let Some(text) = self.args.store_endpoint.clone().or(of_variables) else { return Ok(None) };
        let url = reqwest::Url::parse(text.trim()).ok().filter(|url| {
            matches!(url.scheme(), "http" | "https")
                && url.query().is_none()
                && !url.authority().contains('@')
        });
        // The text is not quoted, because it may contain a secret.
        let url = url.ok_or_else(|| {
            let example = "such as https://store.example:9000, without credentials";
            Error(format!("the endpoint of the store must be a URL {example}"))
        })?;
        Ok(Some((url.as_str().trim_end_matches('/').into(), url.scheme() == "http")))
    }

    fn client_options(&self) -> Result<ClientOptions, Error> {
        // Each request gets a time limit that suits its size.
        let mut options = ClientOptions::new().with_timeout_disabled();
        let Some(Text { path, text, .. }) = &self.secrets.ca else { return Ok(options) };
        let certificates = Certificate::from_pem_bundle(text.as_bytes()).unwrap_or_default();
        if certificates.is_empty() {
            return Err(Error(format!("--store-ca {path:?} has no certificate in PEM format")));
        }
        for certificate in certificates {
            options = options.with_root_certificate(certificate);
        }
        Ok(options.with_no_system_certificates(true))
    }

    fn built(
        &self,
        server: Option<String>,
        built: object_store::Result<impl ObjectStore>,
    ) -> Result<Built, Error> {
        match built {
            Ok(objects) => Ok((Arc::new(objects), server)),
            Err(error) => Err(Error(format!(
                "cannot open {}: {}",
                self.bucket,
                crate::failure::cause(&error)
            ))),
        }
    }
}

/// The library does not retry every temporary failure, so `cloud` does all the retrying.
fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}
