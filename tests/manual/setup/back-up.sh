# The reader has S3, here on port 9000.
need openssl
. "$MANUAL_SETUP/s3.sh" backups
