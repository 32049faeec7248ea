//! Reads Azure's connection strings: `Name=value` pairs between semicolons.

use object_store::azure::AzureConfigKey as Azure;

/// The environment variable that holds a connection string.
pub(super) const VARIABLE: &str = "AZURE_STORAGE_CONNECTION_STRING";

/// The settings for blobs in a connection string. Names have any case, and the string may span several lines.
pub(super) fn parse(text: &str) -> Vec<(Azure, String)> {
    // A signature that was copied from an XML file has its separators escaped.
    let text = text.replace("&amp;", "&");
    let get = |name: &str| {
        let mut pairs = text.split(';').filter_map(|part| part.split_once('='));
        let (_, value) = pairs.find(|(key, _)| key.trim().eq_ignore_ascii_case(name))?;
        Some(value.trim().to_owned()).filter(|value| !value.is_empty())
    };
    let endpoint_by_suffix = || {
        let scheme = get("DefaultEndpointsProtocol").unwrap_or_else(|| "https".into());
        let account = get("AccountName")?;
        let suffix = get("EndpointSuffix")?;
        Some(format!("{scheme}://{account}.blob.{suffix}"))
    };
    let settings = [
        (Azure::AccountName, get("AccountName")),
        (Azure::AccessKey, get("AccountKey")),
        (Azure::SasKey, get("SharedAccessSignature")),
        (
            Azure::Endpoint,
            get("BlobEndpoint").or_else(endpoint_by_suffix),
        ),
        (Azure::UseEmulator, get("UseDevelopmentStorage")),
    ];
    let settings = settings.into_iter();
    settings
        .filter_map(|(key, value)| Some((key, value?)))
        .collect()
}
