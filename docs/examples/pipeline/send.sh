#!/bin/sh
# Sends a signed webhook, as a shop would. Usage: send.sh DELIVERY_ID BODY
set -eu
signature=$(printf %s "$2" | openssl dgst -sha256 -hmac "$WEBHOOK_SECRET" -r | cut -d ' ' -f 1)
curl -sS --fail-with-body -w '\n' "$WEBHOOK_URL" -H "X-Delivery: $1" -H "X-Signature: sha256=$signature" --data-raw "$2"
