// An OpenID provider over TLS, whose access tokens are JSON Web Tokens. The current directory has its certificate.
//
//     node openid_provider.js PORT
//
// A client's ID is the subject of its tokens. A request can choose their `resource`, `lifetime` and `claims`.
// `/control?keys=NAME,…` replaces the keys. It returns the number of requests for them, and each name begins with an
// algorithm.
const crypto = require('node:crypto');
const fs = require('node:fs');
const https = require('node:https');
// `import` would ignore NODE_PATH.
const { Provider } = require('oidc-provider');

const KEY_TYPES = {
  RS256: ['rsa', { modulusLength: 2048 }],
  PS256: ['rsa', { modulusLength: 2048 }],
  ES256: ['ec', { namedCurve: 'P-256' }],
  ES384: ['ec', { namedCurve: 'P-384' }],
  EdDSA: ['ed25519', {}],
};
const port = Number(process.argv[2]);
const keys = new Map();

function key(name) {
  if (!keys.has(name)) {
    const alg = name.split('-')[0];
    const { privateKey } = crypto.generateKeyPairSync(...KEY_TYPES[alg]);
    keys.set(name, { ...privateKey.export({ format: 'jwk' }), kid: name, alg, use: 'sig' });
  }
  return keys.get(name);
}

/** Returns the settings of a provider that signs with the first of these keys. */
function settings(names) {
  const { alg, kid } = key(names[0]);
  const client = (id) => ({
    client_id: id,
    client_secret: 'secret',
    grant_types: ['client_credentials'],
    response_types: [],
    id_token_signed_response_alg: alg,
  });
  return {
    clients: ['ann', 'bob', 'eve'].map(client),
    jwks: { keys: names.map(key) },
    enabledJWA: { idTokenSigningAlgValues: Object.keys(KEY_TYPES) },
    cookies: { keys: ['secret'] },
    features: {
      clientCredentials: { enabled: true },
      devInteractions: { enabled: false },
      resourceIndicators: {
        defaultResource: () => 'urn:atoll',
        getResourceServerInfo: () => ({ scope: 'sql', accessTokenFormat: 'jwt', jwt: { sign: { alg, kid } } }),
      },
    },
    ttl: { ClientCredentials: (context) => Number(context.oidc.body.lifetime ?? 600) },
    extraTokenClaims: (context) => JSON.parse(context.oidc.body.claims ?? '{}'),
  };
}

const issuer = `https://localhost:${port}`;
const start = (names) => new Provider(issuer, settings(names)).callback();
let provider = start(['ES256-first']);
let keyRequests = 0;
const certificate = { cert: fs.readFileSync('server.pem'), key: fs.readFileSync('server.key') };
const server = https.createServer(certificate, (request, response) => {
  const url = new URL(request.url, issuer);
  if (url.pathname === '/jwks') keyRequests += 1;
  if (url.pathname !== '/control') return provider(request, response);
  if (url.searchParams.has('keys')) provider = start(url.searchParams.get('keys').split(','));
  return response.end(String(keyRequests));
});
server.listen(port, '127.0.0.1');
