"""Quotas for a cluster that several organizations run together. Each of them is called a site."""
