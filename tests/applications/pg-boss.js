// Runs one pg-boss instance for each port on the command line.
const assert = require('node:assert/strict')
const { setTimeout: sleep } = require('node:timers/promises')
const PgBoss = require('pg-boss')

function fail (error) {
  console.error(error)
  process.exit(1)
}

async function processesEachJobOnce (instances) {
  const numbers = [...Array(60).keys()]
  const seen = []
  await instances[0].createQueue('mail')
  await instances[0].insert(numbers.map(n => ({ name: 'mail', data: { n } })))
  for (const boss of instances) {
    await boss.work('mail', { batchSize: 5, pollingIntervalSeconds: 0.5 }, async jobs => {
      seen.push(...jobs.map(job => job.data.n))
    })
  }
  while (await instances[0].getQueueSize('mail', { before: 'completed' }) > 0) await sleep(200)
  assert.deepEqual(seen.sort((a, b) => a - b), numbers)
}

async function retriesAndDeadLetters (boss) {
  await boss.createQueue('dead')
  await boss.createQueue('flaky', { retryLimit: 1, deadLetter: 'dead' })
  const id = await boss.send('flaky', { n: 1 })
  for (const state of ['retry', 'failed']) {
    assert.equal((await boss.fetch('flaky'))[0].id, id)
    await boss.fail('flaky', id)
    assert.equal((await boss.getJobById('flaky', id)).state, state)
  }
  assert.deepEqual((await boss.fetch('dead'))[0].data, { n: 1 })
}

async function rejectsDuplicates (boss) {
  await boss.createQueue('single', { policy: 'short' })
  assert.ok(await boss.send('single'))
  assert.equal(await boss.send('single'), null)
  await boss.purgeQueue('single')
  await boss.deleteQueue('single')
  assert.equal(await boss.getQueue('single'), null)
}

async function main () {
  const { PGHOST: host, PGUSER: user, PGDATABASE: database } = process.env
  const instances = process.argv.slice(2).map(port => new PgBoss({ host, port: Number(port), user, database }))
  for (const boss of instances) await boss.on('error', fail).start()
  await processesEachJobOnce(instances)
  const boss = instances.at(-1)
  await retriesAndDeadLetters(boss)
  await rejectsDuplicates(boss)
  await boss.schedule('dead', '0 0 1 1 *')
  await boss.maintain()
  await Promise.all(instances.map(instance => instance.stop()))
}

main().catch(fail)
