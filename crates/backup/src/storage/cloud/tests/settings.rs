//! Tests of addresses and variables. All endpoints are on loopback, and no request is sent.

use super::variables;
use crate::error::Error;
use crate::storage::cloud::open;

fn refusal(address: &str, pairs: &[(&str, &str)]) -> String {
    match open(address, &variables(pairs)) {
        Err(Error::Usage(detail)) => detail,
        other => panic!("{address}: {other:?}"),
    }
}

const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "s")];

#[test]
fn invalid_addresses_are_refused() {
    for address in [
        "",
        "bucket",
        "s3:/bucket",
        "ftp://bucket/path",
        "https://127.0.0.1/bucket",
        "file:///backups",
    ] {
        let detail = refusal(address, &KEYS);
        assert!(detail.contains("write s3://bucket/path"), "{detail}");
    }
    let detail = refusal("s3://key:secret@bucket/path", &KEYS);
    assert!(!detail.contains("secret"), "{detail}");
}

#[test]
fn missing_credentials_are_an_error() {
    let local = ("AWS_ENDPOINT_URL", "http://127.0.0.1:22999");
    let half = ("AWS_ACCESS_KEY_ID", "a");
    let empty = ("AWS_SECRET_ACCESS_KEY", "");
    let role = ("AWS_ROLE_ARN", "arn");
    let disabled = ("AWS_EC2_METADATA_DISABLED", "true");
    for pairs in [
        &[local][..],
        &[local, role],
        &[local, disabled],
        &[local, half, empty],
    ] {
        let detail = refusal("s3://bucket/path", pairs);
        assert!(
            detail.contains("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"),
            "{detail}"
        );
    }
    let local = ("GOOGLE_BASE_URL", "http://127.0.0.1:22999");
    let home = tempfile::tempdir().unwrap();
    let home = ("HOME", home.path().to_str().unwrap());
    let detail = refusal("gs://bucket/path", &[local, home]);
    assert!(
        detail.contains("GOOGLE_APPLICATION_CREDENTIALS"),
        "{detail}"
    );
    let local = ("AZURE_STORAGE_ENDPOINT", "http://127.0.0.1:22999");
    let account = ("AZURE_STORAGE_ACCOUNT", "account");
    let detail = refusal("az://bucket/path", &[local, account]);
    assert!(detail.contains("AZURE_STORAGE_KEY"), "{detail}");
}

#[test]
fn endpoints_and_files_are_checked() {
    let [key, secret] = KEYS;
    let endpoint = ("AWS_ENDPOINT_URL_S3", "127.0.0.1:22999");
    let detail = refusal("s3://bucket", &[key, secret, endpoint]);
    assert!(detail.contains("must begin with https://"), "{detail}");
    let endpoint = ("AWS_ENDPOINT_URL_S3", "https://127.0.0.1:22999");
    let missing = ("AWS_CA_BUNDLE", "/nowhere/ca.pem");
    let detail = refusal("s3://bucket", &[key, secret, endpoint, missing]);
    assert!(
        detail.contains("/nowhere/ca.pem cannot be read"),
        "{detail}"
    );
    let file = tempfile::NamedTempFile::new().unwrap();
    let empty = ("SSL_CERT_FILE", file.path().to_str().unwrap());
    let detail = refusal("s3://bucket", &[key, secret, endpoint, empty]);
    assert!(detail.contains("no certificate (PEM)"), "{detail}");
}

#[test]
fn each_provider_is_configured_by_its_standard_variables() {
    let [key, secret] = KEYS;
    let endpoint = ("AWS_ENDPOINT_URL", "http://127.0.0.1:22999");
    let storage = open("s3://bucket", &variables(&[key, secret, endpoint])).unwrap();
    assert_eq!(format!("{storage:?}"), "Cloud(\"s3://bucket\")");
    let emulator = ("STORAGE_EMULATOR_HOST", "127.0.0.1:22999");
    open("gs://bucket/path", &variables(&[emulator])).unwrap();
    let text = "DefaultEndpointsProtocol=http;AccountName=account;AccountKey=a2V5;\
                BlobEndpoint=http://127.0.0.1:22999/account;";
    let connection = ("AZURE_STORAGE_CONNECTION_STRING", text);
    open("az://container/path", &variables(&[connection])).unwrap();
}
