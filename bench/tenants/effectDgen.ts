/** A process that runs three hosts and a job worker in each tenant, with the default options. */
import { Context, Effect, Latch, Layer, ManagedRuntime, Schema } from "effect"
import { DgenServer, Jobs, PostgresBackend, Tenant } from "effect-dgen"
import { setFlagsFromString } from "node:v8"
import { runInNewContext } from "node:vm"

setFlagsFromString("--expose-gc")
const collectGarbage: () => void = runInNewContext("gc")

const COUNTERS = ["Checks", "Alerts", "Usage"].map((name) => {
  class Counter extends DgenServer.Service<Counter>()(name, {
    hosted: true,
    state: Schema.Int,
    messages: { Next: DgenServer.call({ success: Schema.Int }) }
  }) {}
  const host = Counter.layerHost(Counter.behaviour({
    init: Effect.succeed(0),
    handlers: { Next: (_, last) => DgenServer.reply(last + 1, last + 1) }
  }))
  return { host, client: Counter.client({ tuid: ["main"] }) }
})

const Mails = Jobs.make("mail", { data: Schema.String })

const Application = Layer.mergeAll(Mails.layerWorker(() => Effect.void), ...COUNTERS.map(({ host }) => host))

class Customers extends Context.Service<Customers, Tenant.TenantMap<never, unknown>>()("Customers") {}

const CALL_CONCURRENCY = 16

const NO_OPERATIONS = { completed: 0, failures: 0 }

export const start = async ({ tenants, url }: { readonly tenants: number; readonly url: string }) => {
  const ids = Array.from({ length: tenants }, (_, index) => `customer${index}`)
  const opened = new Set<string>()
  const allOpen = Latch.makeUnsafe()
  const noteOpened = (id: string) =>
    Layer.effectDiscard(Effect.suspend(() => opened.add(id).size === tenants ? allOpen.open : Effect.void))
  const map = Layer.effect(Customers, Tenant.makeMap(["bench"], (id) => Layer.provide(noteOpened(id), Application)))
  const store = ManagedRuntime.make(PostgresBackend.layer({ url }))
  const runtime = ManagedRuntime.make(Layer.provide(map, Layer.succeedContext(await store.context())))

  const callEach = Effect.fnUntraced(function*(id: string) {
    const services = (yield* Customers).get(id)
    for (const { client } of COUNTERS) {
      yield* Effect.provide(
        Effect.flatMap(client, (counter) => counter.call("Next", { timeout: "3 minutes" })),
        services
      )
    }
  })

  return {
    createTenants: async () => {
      for (const id of ids) await store.runPromise(Effect.provide(Effect.void, Tenant.layer(["bench", id])))
      return NO_OPERATIONS
    },
    openTenants: () => runtime.runPromise(Effect.as(allOpen.await, NO_OPERATIONS)),
    callEveryTenant: () =>
      runtime.runPromise(Effect.as(Effect.forEach(ids, callEach, { concurrency: CALL_CONCURRENCY }), NO_OPERATIONS)),
    readCpu: () => {
      const { system, user } = process.cpuUsage()
      return { ...NO_OPERATIONS, value: (system + user) / 1_000 }
    },
    readHeap: () => {
      collectGarbage()
      return { ...NO_OPERATIONS, value: process.memoryUsage().heapUsed }
    },
    readResident: () => ({ ...NO_OPERATIONS, value: process.memoryUsage.rss() }),
    crash: () => {
      setTimeout(() => process.kill(process.pid, "SIGKILL"), 10)
      return NO_OPERATIONS
    }
  }
}
