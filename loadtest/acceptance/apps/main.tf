# A state in a bucket, locked by conditional writes. AWS_ENDPOINT_URL_S3 and the rest come from the environment.
terraform {
  backend "s3" {
    bucket                      = "states"
    key                         = "infra/terraform.tfstate"
    region                      = "any"
    use_lockfile                = true
    use_path_style              = true
    skip_credentials_validation = true
    skip_requesting_account_id  = true
    skip_metadata_api_check     = true
    skip_region_validation      = true
  }
}

variable "until" {}

resource "terraform_data" "slow" {
  provisioner "local-exec" {
    command = "until [ -e '${var.until}' ]; do sleep 0.1; done"
  }
}
