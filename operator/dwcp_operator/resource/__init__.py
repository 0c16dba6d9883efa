"""The custom resources DWCPCluster and DWCPBackup: their models, validation and YAML parser."""
