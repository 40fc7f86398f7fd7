apiVersion: v2
name: hayloft
description: S3 and K2V object storage with copies in several zones
type: application
version: 0.6.0
appVersion: "0.6.0"
