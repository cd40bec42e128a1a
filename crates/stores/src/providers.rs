//! Builds the client of a provider from options, variables and credentials.
//!
//! The library turns to a metadata service if it finds no other credentials. So each function here
//! makes sure that it will find some, unless `--credentials instance` was given.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as S3};
use object_store::azure::{AzureConfigKey as Azure, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey as Google};
use object_store::{Certificate, ClientOptions, ObjectStore, RetryConfig};

use crate::location::{Bucket, Provider};
use crate::variables::{Variables, read_text};
use crate::{Credentials, Error, StoreArgs};

/// The file in a home directory that `gcloud auth application-default login` writes.
const GOOGLE_DEFAULT_FILE: &str = ".config/gcloud/application_default_credentials.json";

type Objects = Arc<dyn ObjectStore>;

/// The inputs of a client.
struct Setup<'a> {
    bucket: &'a Bucket,
    args: &'a StoreArgs,
    environment: Variables,
}

/// Returns the client for a bucket. It sends no request.
pub(crate) fn connect(
    bucket: &Bucket,
    args: &StoreArgs,
    environment: Variables,
) -> Result<Objects, Error> {
    // An error means that it is installed already. It is deprecated because it lacks post-quantum
    // algorithms, but the other provider needs cmake.
    #[allow(deprecated)]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let setup = Setup { bucket, args, environment };
    match bucket.provider {
        Provider::S3 => setup.s3(),
        Provider::Google => setup.google(),
        Provider::Azure => setup.azure(),
    }
}

impl Setup<'_> {
    fn s3(&self) -> Result<Objects, Error> {
        let file = self.file("AWS_")?;
        let mut builder = AmazonS3Builder::new().with_client_options(self.client_options()?);
        let is_secret = |key: &S3| {
            matches!(key, S3::AccessKeyId | S3::SecretAccessKey | S3::Token | S3::RoleArn)
        };
        for (key, value) in self.settings(&file, "AWS_", is_secret) {
            builder = builder.with_config(key, value);
        }
        let has = |key: S3| builder.get_config_value(&key).is_some();
        let has_keys = has(S3::AccessKeyId) && has(S3::SecretAccessKey);
        let has_identity = has(S3::WebIdentityTokenFile) && has(S3::RoleArn);
        self.require(has_keys || has_identity, "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")?;
        let set = [S3::S3Endpoint, S3::Endpoint].map(|key| builder.get_config_value(&key));
        if let Some((url, is_plain)) = self.endpoint(set.into_iter().flatten().next())? {
            builder = builder.with_config(S3::S3Endpoint, url).with_allow_http(is_plain);
            if is_plain && has_keys {
                // The machine need not have any.
                let key = S3::Client(object_store::ClientConfigKey::NoSystemCertificates);
                builder = builder.with_config(key, "true");
            }
        }
        // Not every compatible server can delete several objects in one request.
        let builder = builder.with_config(S3::DisableBulkDelete, "true");
        self.built(builder.with_bucket_name(&self.bucket.name).with_retry(no_retries()).build())
    }

    fn google(&self) -> Result<Objects, Error> {
        let key_file = self
            .args
            .credentials_file
            .as_deref()
            .map(|path| read_text("--credentials-file", path).map(|text| (path, text)));
        let key_file = key_file.transpose()?.filter(|(_, text)| text.trim().starts_with('{'));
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
            Some((_, text)) if text.contains("\"private_key\"") => {
                builder = builder.with_service_account_key(text);
            }
            Some((path, _)) => {
                builder = builder.with_application_credentials(path.to_string_lossy())
            }
            None => {}
        }
        let mut has_some = secrets.iter().any(|key| builder.get_config_value(key).is_some());
        if let Some(path) = self.google_default_file().filter(|_| !has_some) {
            builder = builder.with_application_credentials(path.to_string_lossy());
            has_some = true;
        }
        self.require(has_some, "GOOGLE_APPLICATION_CREDENTIALS")?;
        if let Some((url, is_plain)) = self.endpoint(builder.get_config_value(&Google::BaseUrl))? {
            let key = Google::Client(object_store::ClientConfigKey::AllowHttp);
            builder =
                builder.with_config(Google::BaseUrl, url).with_config(key, is_plain.to_string());
        }
        self.built(builder.with_bucket_name(&self.bucket.name).with_retry(no_retries()).build())
    }

    fn google_default_file(&self) -> Option<PathBuf> {
        let path = Path::new(self.environment.get("HOME")?).join(GOOGLE_DEFAULT_FILE);
        (self.uses_environment() && path.is_file()).then_some(path)
    }

    fn azure(&self) -> Result<Objects, Error> {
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
        if builder.get_config_value(&Azure::AccountName).is_none() {
            let bucket = self.bucket;
            return Err(Error(format!(
                "{bucket} needs a storage account; set AZURE_STORAGE_ACCOUNT"
            )));
        }
        let kind = kinds.iter().find(|(key, _)| builder.get_config_value(key).is_some());
        self.require(kind.is_some(), "AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN")?;
        let kind = kind.map_or("managed_identity", |(_, kind)| kind);
        builder = builder.with_config(Azure::CredentialType, kind);
        if let Some((url, is_plain)) = self.endpoint(builder.get_config_value(&Azure::Endpoint))? {
            builder = builder.with_endpoint(url).with_allow_http(is_plain);
        }
        self.built(builder.with_container_name(&self.bucket.name).with_retry(no_retries()).build())
    }

    fn uses_environment(&self) -> bool {
        self.args.credentials == Credentials::Environment && self.args.credentials_file.is_none()
    }

    /// Returns the variables of `--credentials-file`.
    fn file(&self, prefix: &str) -> Result<Variables, Error> {
        let Some(path) = &self.args.credentials_file else { return Ok(Variables::default()) };
        let text = read_text("--credentials-file", path)?;
        let profile = self.environment.get("AWS_PROFILE").unwrap_or("default");
        Variables::parse(&text, profile, prefix)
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
        let bucket = self.bucket;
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
        let Some(path) = &self.args.store_ca else { return Ok(options) };
        let text = read_text("--store-ca", path)?;
        let certificates = Certificate::from_pem_bundle(text.as_bytes()).unwrap_or_default();
        if certificates.is_empty() {
            return Err(Error(format!("--store-ca {path:?} has no certificate in PEM format")));
        }
        for certificate in certificates {
            options = options.with_root_certificate(certificate);
        }
        Ok(options.with_no_system_certificates(true))
    }

    fn built(&self, built: object_store::Result<impl ObjectStore>) -> Result<Objects, Error> {
        match built {
            Ok(objects) => Ok(Arc::new(objects)),
            Err(error) => {
                Err(Error(format!("cannot open {}: {}", self.bucket, crate::cloud::cause(&error))))
            }
        }
    }
}

/// The library does not retry every temporary failure, so `cloud` does all the retrying.
fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}
