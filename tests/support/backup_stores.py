"""Parts of a DWCPBackup's spec, which the models and the API server must judge alike."""

S3 = {"bucket": {"url": "s3://backups/demo", "secretName": "s3"}}
CLAIM = {"claim": "backups"}
BUCKETS = [
    ({"url": "s3://a", "region": "us-gov-west-1"}, None),
    ({"url": "s3://a", "region": "auto", "endpoint": "https://a", "secretName": "a"}, None),
    ({"url": "gs://a_b/c"}, None),
    ({"url": "az://a", "storageAccount": "shop"}, None),
    ({"url": "gs://a", "endpoint": "https://thief.example"}, "set secretName"),
    ({"url": "s3://a", "region": "s3-eu-west-1"}, "an AWS region"),
    ({"url": "gs://a", "region": "eu-west-1"}, "can have region only"),
    ({"url": "az://a"}, "must have storageAccount"),
    ({"url": "s3://a", "storageAccount": "shop"}, "must have storageAccount"),
]
"""Each bucket, and a part of the error message if it is refused."""
ONLY_FOR_BACKUPS = [
    {"keep": 3},
    {"keepDays": 365},
    {"incremental": 1},
    {"fromVolume": {"member": "a"}},
]
"""An audit archive refuses these fields."""
