"""What the S3 and Azure backends share: retries, deadlines, the server's clock, and bodies within the rate limits."""
