/** Tests the order in which `dispose` stops the workers and the hosts of a runtime. */
import { Effect, Latch, Layer, Logger, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { Activity, Workflow } from "effect/workflow"
import { expect, it } from "vitest"
import { idle } from "../../support/idle.ts"

class Ledger extends DgenServer.Service<Ledger>()("Ledger", {
  hosted: true,
  state: Schema.Null,
  messages: { Book: DgenServer.call({}) },
  actions: { Notify: DgenServer.durable({}) }
}) {}

const ledger = Ledger.behaviour({
  init: Effect.succeed(null),
  handlers: { Book: () => DgenServer.reply(undefined, null, [Ledger.action("Notify")]) }
})

const jobType = (name: string) => Jobs.make(name, { data: Schema.Null })
const [First, Second, Async] = [jobType("first"), jobType("second"), jobType("async")]
const Pay = Workflow.make("Pay", { payload: { id: Schema.Int }, idempotencyKey: ({ id }) => String(id) })
const GRACE = { shutdownGrace: "10 seconds" } as const

type App = Layer.Layer<Tenant.Tenant, unknown>

const OPENERS = {
  make: (layer: App) => DgenPromise.make(layer),
  shared: async (layer: App) => DgenPromise.shared("dispose", layer)
}

it.each(Object.entries(OPENERS))(
  "the disposal of a runtime of %s stops all workers together, and its hosts outlast them",
  async (_, open) => {
    const events: Array<string> = []
    const mayEnd = Latch.makeUnsafe()
    const work = Effect.fnUntraced(function*(name: string) {
      events.push(`${name} started`)
      yield* mayEnd.await
      yield* Effect.orDie(Effect.flatMap(Ledger.client({ tuid: [name] }), (client) => client.call("Book")))
      yield* idle
      events.push(`${name} ended`)
    })
    const Actions = Ledger.layerActions({
      Notify: (_, { tuid }) => Effect.sync(() => events.push(`${tuid[0]} notified`))
    })
    // In its own order, this layer would stop its host with one worker, and then the others one by one.
    const dgen = await open(
      Layer.merge(
        Layer.provide(Ledger.layerHost(ledger), Actions),
        First.layerWorker(() => work("first"), { ...GRACE, concurrency: 2 })
      ).pipe(
        Layer.provide(Second.layerWorker(() => work("second"), { ...GRACE, concurrency: 2 })),
        Layer.provide(Pay.toLayer(() => Activity.make({ name: "pay", execute: work("activity") }))),
        Layer.provide(DgenWorkflow.layer(GRACE)),
        Layer.provideMerge(Tenant.layer(["app"])),
        Layer.provide([MemoryBackend.layer, Logger.layer([])])
      )
    )
    const addAll = (id: number) =>
      dgen.transact(
        Effect.all([...[First, Second, Async].map((type) => type.add(id, null)), DgenWorkflow.startTx(Pay, { id })])
      )
    await dgen.jobs(Async).work(() => dgen.run(work("async")), { ...GRACE, concurrency: 2 })
    await addAll(1)
    await expect.poll(() => events.length, { timeout: 20_000 }).toBe(4)

    const disposed = dgen.dispose()
    await Effect.runPromise(idle)
    await addAll(2)
    await Effect.runPromise(Effect.andThen(idle, mayEnd.open))
    await disposed
    const expected = ["activity", "async", "first", "second"]
      .flatMap((name) => ["ended", "notified", "started"].map((event) => `${name} ${event}`))
    expect(events.toSorted()).toEqual(expected)
  }
)
