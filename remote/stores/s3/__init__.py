"""The S3 backend of `ObjectStore`: the boto3 client, retries, error mapping and the capability probe."""
