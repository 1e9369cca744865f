/** Tests `Tenant.makeMap` through `effect-dgen/promise`. */
import { Context, Effect, Latch, Layer, Logger, Schema } from "effect"
import { DgenWorkflow, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { Workflow } from "effect/workflow"
import { expect, it, onTestFinished } from "vitest"
import { Chores, currentId, makeCustomerApp, Meter } from "../../store/tenant/customerApp.ts"
import { idle } from "../../support/idle.ts"

const Whoami = Workflow.make("Whoami", { payload: {}, success: Schema.String, idempotencyKey: () => "" })
const Mails = Jobs.make("mails", { data: Schema.String })

const app = makeCustomerApp()
const CustomerLive = Layer.merge(app.layer, Layer.provideMerge(Whoami.toLayer(() => currentId), DgenWorkflow.layer()))

class Customers extends Context.Service<Customers>()("Customers", {
  make: Tenant.makeMap(["customers"], () => CustomerLive)
}) {}

const layer = Layer.effect(Customers, Customers.make).pipe(Layer.provide([MemoryBackend.layer, Logger.layer([])]))

const RUNTIMES = { make: () => DgenPromise.make(layer), shared: () => DgenPromise.shared("tenants", layer) }

for (const [kind, open] of Object.entries(RUNTIMES)) {
  it(`the runtime of ${kind} has clients, workers and streams for each tenant of a map`, async () => {
    const dgen = await open()
    onTestFinished(dgen.dispose)
    const customers = dgen.tenants(Customers)
    const meterOf = (id: string) => customers.get(id).client(Meter, { tuid: ["main"] })
    const [acme, globex] = [meterOf("acme"), meterOf("globex")]
    const unknown = await acme.call("Next").catch((error) => error)
    expect([unknown._tag, DgenPromise.httpStatus(unknown)]).toEqual(["TenantNotFound", 404])

    await Promise.all([customers.create("acme"), customers.create("globex")])
    expect([await acme.call("Next"), await acme.call("Next"), await globex.call("Next")]).toEqual([1, 2, 1])
    for (const id of ["acme", "globex"]) expect(await customers.get(id).workflow(Whoami).execute({})).toBe(id)
    for await (const change of acme.changes()) {
      expect(change).toBe(2)
      break
    }
    const mails = customers.get("globex").jobs(Mails)
    await mails.work(async ({ data }) => Jobs.finalData(data.toUpperCase()))
    await mails.add(1, "hello")
    expect(await mails.awaitEnd(1)).toMatchObject({ data: "HELLO" })

    expect(await customers.remove("acme")).toBe(true)
    await expect(acme.call("Next")).rejects.toBeInstanceOf(Tenant.TenantNotFound)
    await customers.create("acme")
    expect(await acme.call("Next")).toBe(1)
    expect(await dgen.run(Effect.succeed("no tenant"))).toBe("no tenant")
    await dgen.dispose()
    expect(app.open).toEqual([])
  })
}

it("a disposal stops the workers of all tenants together, before their hosts, and starts no job in a new tenant", async () => {
  const events: Array<string> = []
  const mayEnd = Latch.makeUnsafe()
  const busyApp = makeCustomerApp((id) =>
    Effect.promise(async () => {
      events.push(`${id} started`)
      await dgen.run(mayEnd.await)
      await customers.get(id).client(Meter, { tuid: ["main"] }).call("Next")
      events.push(`${id} ended`)
    })
  )
  class Busy extends Context.Service<Busy, Tenant.TenantMap<never, unknown>>()("Busy") {}
  const map = Layer.effect(Busy, Tenant.makeMap(["customers"], () => busyApp.layer))
  const dgen: DgenPromise.Runtime<Busy> = await DgenPromise.make(Layer.provide(map, MemoryBackend.layer))
  const customers = dgen.tenants(Busy)
  const signUp = async (id: string) => {
    await customers.create(id)
    await customers.get(id).transact(Effect.forEach([1, 2], (job) => Chores.add(job, id)))
  }
  await Promise.all([signUp("acme"), signUp("globex")])
  await expect.poll(() => events.length, { timeout: 20_000 }).toBe(2)

  const disposed = dgen.dispose()
  await Effect.runPromise(idle)
  await signUp("initech")
  await Effect.runPromise(Effect.andThen(idle, mayEnd.open))
  await disposed
  expect(events.toSorted()).toEqual(["acme ended", "acme started", "globex ended", "globex started"])
})

it("a runtime that has only a map says where its clients come from", async () => {
  const dgen = await DgenPromise.make(layer)
  onTestFinished(dgen.dispose)
  expect(() => dgen.client(Meter, { tuid: ["main"] })).toThrow("Use tenants(service).get(id)")
})
