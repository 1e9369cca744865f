/**
 * `Deployment.check` compared with listing the states, and the largest live heap during a check. Each server has an index
 * entry, every tenth has a timer, and each execution waits after two activities.
 *
 * ```sh
 * npm run bench -- deployCheck [--store postgres|sqlite|URL] [--servers 100000] [--executions 10000] [--runs 3]
 * ```
 */
import { Array as Arr, Duration, Effect, Layer, Schema, Stream } from "effect"
import { Deployment, DgenServer, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, DurableDeferred, Workflow } from "effect/workflow"
import assert from "node:assert/strict"
import { parseArgs } from "node:util"
import { backendOf } from "../support/library.ts"
import { forEachStore } from "../support/stores.ts"

const options = parseArgs({
  options: {
    store: { type: "string", multiple: true, default: ["postgres", "sqlite"] },
    servers: { type: "string", default: "100000" },
    executions: { type: "string", default: "10000" },
    runs: { type: "string", default: "3" },
    folder: { type: "string", default: ".data" }
  }
}).values

const [servers, executions] = [Number(options.servers), Number(options.executions)]

class Account extends DgenServer.Service<Account>()("Account", {
  hosted: true,
  state: Schema.Struct({ owner: Schema.String, balance: Schema.Int }),
  messages: { Open: DgenServer.call({ payload: Schema.Int, transactional: true }), Remind: DgenServer.cast() },
  indexes: { owner: DgenServer.index(({ owner }) => [[owner]]) }
}) {}

const behaviour = Account.behaviour({
  init: Effect.succeed({ owner: "", balance: 0 }),
  handlers: {
    Open: (id) => DgenServer.reply(undefined, { owner: `owner ${id}`, balance: id }),
    Remind: (_, state) => DgenServer.noReply(state)
  }
})

const Refund = Workflow.make("Refund", { payload: { id: Schema.Int }, idempotencyKey: ({ id }) => String(id) })
const Approval = DurableDeferred.make("approval")

const Refunds = Refund.toLayer(Effect.fnUntraced(function*({ id }) {
  for (const name of ["reserve", "notify"]) {
    yield* Activity.make({ name, success: Schema.Int, execute: Effect.succeed(id) })
  }
  yield* DurableDeferred.await(Approval)
})).pipe(Layer.provideMerge(DgenWorkflow.layer()))

const App = Layer.merge(Account.layerHost(behaviour), Refunds)

const open = Effect.fnUntraced(function*(id: number) {
  yield* behaviour.callTx("Open", id, { tuid: [id] })
  if (id % 10 === 0) yield* Account.castLaterTx("Remind", { tuid: [id], delay: "30 days" })
})

const fill = Effect.gen(function*() {
  for (const ids of Arr.chunksOf(Arr.range(1, servers), 250)) {
    yield* Tenant.transact(Effect.forEach(ids, open, { concurrency: "unbounded" }))
  }
  yield* Effect.forEach(Arr.range(1, executions), (id) => Refund.execute({ id }, { discard: true }), {
    concurrency: 64
  })
  yield* Tenant.runUntilIdle({ timeout: "10 minutes" })
}).pipe(Effect.provide(Refunds))

const liveMegabytes = () => {
  globalThis.gc!()
  return process.memoryUsage().heapUsed / 1e6
}

const measure = Effect.gen(function*() {
  for (let run = 0; run < Number(options.runs); run++) {
    const [listing] = yield* Effect.timed(Stream.runDrain(Account.listAll({ states: true })))
    const [checking, { checked, findings }] = yield* Effect.timed(Deployment.check(App, { complete: true }))
    assert.deepEqual([findings, checked.states, checked.executions], [[], servers, executions])
    const [list, check] = [Duration.toSeconds(listing), Duration.toSeconds(checking)]
    console.log(`list ${list.toFixed(1)} s, check ${check.toFixed(1)} s, ratio ${(check / list).toFixed(2)}`)
  }
  const heap = [liveMegabytes()]
  let pages = 0
  const onProgress = () => {
    pages++
    if (pages % 30 === 0) heap.push(liveMegabytes())
  }
  yield* Deployment.check(App, { onProgress })
  console.log(
    `live heap ${heap[0]!.toFixed(0)} MB before a check, and at most ${Math.max(...heap).toFixed(0)} MB during it`
  )
})

await forEachStore(options, async (store) => {
  console.log(`${store.title}, ${servers} servers and ${executions} executions`)
  const tenant = Layer.provide(Tenant.layer(["deploy"]), backendOf(await store.create()))
  await Effect.runPromise(Effect.provide(fill, tenant))
  await Effect.runPromise(Effect.provide(measure, tenant))
})
