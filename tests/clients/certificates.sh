#!/bin/sh
# Writes certificates to the current directory, as an operator would with OpenSSL's defaults. NAME.pem has a certificate
# and the intermediates that a server sends with it, and NAME.key has its key.
set -eu

p256="ec -pkeyopt ec_paramgen_curve:P-256"
p521="ec -pkeyopt ec_paramgen_curve:P-521"

# self_signed NAME KEY_TYPE COMMON_NAME [OPTION...]
self_signed() {
    name=$1 type=$2 subject=/CN=$3
    shift 3
    # shellcheck disable=SC2086 # The type has several words.
    openssl req -x509 -newkey $type -nodes -keyout "$name.key" -out "$name.pem" -subj "$subject" "$@"
}

# issued NAME KEY_TYPE COMMON_NAME ISSUER [EXTENSION]
issued() {
    # shellcheck disable=SC2086 # The type has several words.
    openssl req -new -newkey $2 -nodes -keyout "$1.key" -out request -subj "/CN=$3"
    printf '%s\n' "${5:-}" >extensions
    openssl x509 -req -in request -CA "$4.pem" -CAkey "$4.key" -out "$1.pem" ${5:+-extfile extensions}
    cat "$4.pem" >>"$1.pem"
}

# It is valid only in the second of its creation.
self_signed renewed "$p256" localhost
openssl x509 -in renewed.pem -signkey renewed.key -days 0 -out expired.pem
cp renewed.key expired.key

self_signed rsa rsa:2048 localhost
self_signed p521 "$p521" localhost
self_signed other_host "$p256" db.example.com
self_signed other_alternative "$p256" localhost -addext subjectAltName=DNS:db.example.com
self_signed only_address "$p256" localhost -addext subjectAltName=IP:127.0.0.9
self_signed for_clients "$p256" localhost -addext extendedKeyUsage=clientAuth

self_signed root "$p521" root
issued intermediate "$p256" intermediate root basicConstraints=CA:TRUE,pathlen:0
issued version1 "$p256" localhost intermediate
issued modern "$p521" server root subjectAltName=DNS:localhost
issued no_authority "$p256" no_authority root basicConstraints=CA:FALSE
issued below_no_authority "$p256" localhost no_authority
issued deep "$p256" deep intermediate basicConstraints=CA:TRUE
issued too_deep "$p256" localhost deep
self_signed impostor "$p521" root
issued forged "$p256" localhost impostor
self_signed constrained "$p256" constrained -addext "nameConstraints=permitted;DNS:example.com"
issued outside "$p256" db.example.org constrained subjectAltName=DNS:localhost

# Wait until the first one has expired, even for a check that counts its last second.
while openssl x509 -in expired.pem -checkend 0; do sleep 0.1; done
sleep 1
