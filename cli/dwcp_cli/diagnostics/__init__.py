"""Commands that show a cluster's health, and measure or predict its speed."""
