//! `GET /check?domain=`: a reverse proxy asks this before it obtains a certificate for a domain (on-demand TLS).

use super::{Admin, AdminError, AdminResult, response};
use bytes::Bytes;
use hayloft_common::schema::setting::Website;
use hayloft_gateway_data::DomainError;
use hayloft_gateway_http::body::ResponseBody;
use hayloft_gateway_http::query::Query;
use hayloft_gateway_http::vhost::{bucket_of_host, without_port};
use http::{Response, StatusCode};

impl Admin {
    /// Accepts a bucket under the S3 root domain, and a website bucket under the web root domain or by its bare name.
    pub(super) async fn check_domain(&self, query: &str) -> AdminResult<Response<ResponseBody>> {
        let query = Query::parse(query).unwrap_or_default();
        let domain = query
            .get("domain")
            .ok_or_else(|| AdminError::bad_request("the query parameter `domain` is missing"))?;
        let domain = without_port(domain).trim_end_matches('.').to_ascii_lowercase();
        let is_served = if let Some(bucket) = bucket_of_host(&domain, self.domains.s3.as_deref()) {
            self.bucket_exists(&bucket, false).await?
        } else {
            let bucket = bucket_of_host(&domain, self.domains.web.as_deref());
            self.bucket_exists(bucket.as_deref().unwrap_or(&domain), true).await?
        };
        if is_served {
            let text = Bytes::from(format!("{domain} is served here\n"));
            return Ok(response(StatusCode::OK, "text/plain; charset=utf-8", text));
        }
        Err(AdminError::bad_request(format!("no bucket is served as {domain}")))
    }

    async fn bucket_exists(&self, bucket: &str, as_website: bool) -> Result<bool, DomainError> {
        match self.gateway.control.bucket_access(None, bucket, false).await {
            Err(DomainError::NoSuchBucket { .. }) => Ok(false),
            Err(error) => Err(error),
            Ok(_) if !as_website => Ok(true),
            Ok(access) => {
                Ok(self.gateway.control.settings(access.bucket.id()).await?.get::<Website>()?.is_some())
            }
        }
    }
}
