// Starts Strapi in the current directory, runs the phase of strapi.sh that the argument names, and stops Strapi.
const assert = require('node:assert/strict')
const { createStrapi } = require('@strapi/strapi')

const ARTICLES = 50
const NUMBERS = [...Array(ARTICLES).keys()]
const isDeleted = n => n % 10 === 9

// Returns a function that sends a request to the REST API, checks its status, and returns its body.
async function connect (strapi) {
  const tokens = strapi.service('admin::api-token')
  const { accessKey } = await tokens.create({ name: process.argv[2], type: 'full-access', lifespan: null })
  const { host, port } = strapi.config.get('server')
  return async (method, path, status, data) => {
    const response = await fetch(`http://${host}:${port}/api/${path}`, {
      method,
      headers: { Authorization: `Bearer ${accessKey}`, 'Content-Type': 'application/json' },
      body: data && JSON.stringify({ data })
    })
    const body = await response.text()
    assert.equal(response.status, status, `${method} ${path}: ${body}`)
    return body && JSON.parse(body)
  }
}

async function serve (request) {
  const create = async (type, data) => (await request('POST', type, 201, data)).data.documentId
  const authors = [await create('authors', { name: 'Ann' }), await create('authors', { name: 'Bob' })]
  const tags = []
  for (const name of ['reef', 'tide', 'sand']) tags.push(await create('tags', { name }))

  for (const n of NUMBERS) {
    const id = await create('articles', {
      title: `Lagoon ${n}`,
      slug: `lagoon-${n}`,
      details: { n },
      author: authors[n % 2],
      tags: tags.slice(0, 1 + n % 3),
      links: [{ url: `/first/${n}` }, { url: `/second/${n}` }]
    })
    await request('PUT', `articles/${id}`, 200, { views: n })
    const { data } = await request('GET', `articles/${id}?populate=*`, 200)
    assert.deepEqual(data.details, { n })
    assert.equal(data.author.documentId, authors[n % 2])
    assert.deepEqual(data.tags.map(tag => tag.documentId), tags.slice(0, 1 + n % 3))
    assert.deepEqual(data.links.map(link => link.url), [`/first/${n}`, `/second/${n}`])
    if (isDeleted(n)) await request('DELETE', `articles/${id}`, 204)
  }
  await request('POST', 'articles', 400, { slug: 'lagoon-0' })

  await finds(request, 'filters[author][name][$eq]=Bob', n => n % 2 === 1)
  await finds(request, 'filters[tags][name][$in][0]=tide&filters[tags][name][$in][1]=sand', n => n % 3 > 0)
  await finds(request, 'filters[title][$containsi]=LAGOON 1', n => String(n).startsWith('1'))
}

// Checks that a filter selects the articles whose numbers satisfy `predicate`.
async function finds (request, filter, predicate) {
  const expected = NUMBERS.filter(n => !isDeleted(n) && predicate(n)).reverse()
  const { data, meta } = await request('GET', `articles?${filter}&sort=views:desc&pagination[pageSize]=10`, 200)
  assert.deepEqual(data.map(article => Number(article.views)), expected.slice(0, 10))
  assert.equal(meta.pagination.total, expected.length)
}

const PHASES = {
  start: request => finds(request, 'populate=*', () => false),
  serve,
  migrate: request => finds(request, 'filters[views][$gte]=20&filters[rating][$null]=true', n => n >= 20)
}

async function main () {
  const strapi = await createStrapi().start()
  await PHASES[process.argv[2]](await connect(strapi))
  await strapi.destroy()
}

main().catch(error => {
  console.error(error)
  process.exit(1)
})
