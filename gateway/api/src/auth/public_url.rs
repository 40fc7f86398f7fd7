//! The URL at which clients reach a listener. Behind a reverse proxy, it differs from the listener's own address.

/// The host and path prefix that clients use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicUrl {
    /// `https`, or `http`.
    pub scheme: String,
    pub host: String,
    /// Without a trailing slash.
    pub path: String,
}

impl PublicUrl {
    /// Parses `https://example.org/s3`.
    pub fn parse(url: &str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://")?;
        let (host, path) =
            rest.split_once('/').map_or((rest, String::new()), |(host, path)| (host, format!("/{path}")));
        let path = path.trim_end_matches('/').to_owned();
        (!host.is_empty()).then(|| Self { scheme: scheme.to_ascii_lowercase(), host: host.to_owned(), path })
    }

    /// Lower-cases the host and drops the default port, as browsers do, so that a signature over the host matches.
    #[must_use]
    pub fn normalized(self) -> Self {
        let default_port = if self.scheme == "https" { ":443" } else { ":80" };
        let host = self.host.strip_suffix(default_port).unwrap_or(&self.host).to_ascii_lowercase();
        Self { host, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_port_is_left_out() {
        for (url, host) in [
            ("https://S3.example.org:443", "s3.example.org"),
            ("http://[::1]:80/s3", "[::1]"),
            ("http://a:443", "a:443"),
            ("https://a:8443", "a:8443"),
        ] {
            assert_eq!(PublicUrl::parse(url).unwrap().normalized().host, host);
        }
    }
}
