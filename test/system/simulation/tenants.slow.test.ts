/** Simulates two processes that run `Tenant.makeMap`, while customers sign up and leave and the processes are killed. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, Random, Schedule, Stream } from "effect"
import { Admin, Backend, Tenant } from "effect-dgen"
import * as Directory from "../../../src/internal/backend/shared/directory.ts"
import { allFaults, run, type World } from "../../../src/testing/Simulation.ts"
import { makeCustomerApp, meter, next } from "../../store/tenant/customerApp.ts"
import { seeds } from "../../support/seed.ts"
import { byTier } from "../../support/tier.ts"

type Customers = Tenant.TenantMap<never, unknown>

/** The simulator injects faults into transactions, so the directory must use those. */
const withFaultyDirectory = Effect.updateService(Backend.Backend, (backend) => ({
  ...backend,
  directory: Directory.make(backend.begin)
}))

/** Starts a process with a map, which runs `work`. `apps` gets the layer of each run of the process. */
const startNode = Effect.fnUntraced(function*(
  world: World,
  name: string,
  work: (customers: Customers) => Effect.Effect<unknown, unknown> = () => Effect.void
) {
  const apps: Array<ReturnType<typeof makeCustomerApp>> = []
  const program = Effect.gen(function*() {
    const app = makeCustomerApp()
    apps.push(app)
    yield* work(yield* Tenant.makeMap(["customers"], () => app.layer))
    return yield* Effect.never
  })
  return { ...yield* world.spawn(name, withFaultyDirectory(program), { restart: true }), apps }
})

const setTimer = (text: string) =>
  Effect.flatMap(meter, (client) => client.castLater("Ring", text, { delay: "10 seconds", id: "ring" }))

const simulate = (...args: Parameters<typeof run<void, unknown>>) => Effect.provide(run(...args), Logger.layer([]))

it.live("a process fires the timer of a customer who signed up in another, which was then killed", () =>
  simulate(
    { seed: 1 },
    Effect.fnUntraced(function*(world) {
      const survivor = yield* startNode(world, "survivor")
      yield* Effect.sleep("1 second")
      const signUp = (customers: Customers) =>
        Effect.andThen(customers.create("acme"), Effect.provide(setTimer("welcome"), customers.get("acme")))
      const victim = yield* startNode(world, "victim", signUp)
      yield* Effect.delay(victim.kill, "1 second")
      yield* Effect.sleep("1 minute")
      assert.deepStrictEqual([victim.apps[0]!.reports, survivor.apps[0]!.reports], [[], ["acme: welcome"]])
    })
  ))

it.live("a running tenant whose creation a restore has lost stays open", () =>
  simulate(
    { seed: 1 },
    Effect.fnUntraced(function*(world) {
      const restore = yield* world.backup
      const counts: Array<number> = []
      yield* startNode(
        world,
        "node",
        Effect.fnUntraced(function*(customers) {
          yield* Effect.andThen(customers.create("acme"), Effect.provide(next, customers.get("acme")))
          yield* Effect.all([restore, Effect.sleep("1 minute")])
          counts.push(yield* Effect.provide(next, customers.get("acme")))
        })
      )
      yield* Effect.sleep("2 minutes")
      assert.deepStrictEqual(counts, [1])
    })
  ))

const IDS = ["a", "b", "c", "d"]

const STEPS = 16

for (const seed of seeds(byTier({ quick: 3, full: 30 }))) {
  it.live(`after sign-ups, removals and kills, both processes run exactly the tenants that exist (seed ${seed})`, () =>
    simulate(
      { seed, faults: allFaults },
      Effect.fnUntraced(function*(world) {
        const pick = <A>(values: ReadonlyArray<A>) =>
          Effect.map(Random.nextIntBetween(0, values.length - 1), (index) => values[index]!)
        // The requests use every id all the time, so they race with each change.
        const requests = (customers: Customers) =>
          Effect.flatMap(pick(IDS), (id) => Effect.provide(Tenant.ping, customers.get(id))).pipe(
            Effect.ignore,
            Effect.repeat(Schedule.spaced("1 second"))
          )
        const nodes = yield* Effect.forEach([0, 1], (index) => startNode(world, `node ${index}`, requests))
        const everyNode = [...nodes]
        /** The text of the timer of each existing tenant. */
        const expected = new Map<string, string>()
        for (let step = 0; step < STEPS; step++) {
          const [id, index] = [yield* pick(IDS), yield* pick([0, 1])]
          const action = yield* pick(["sign up", "sign up", "remove", "kill"])
          if (action === "kill") {
            yield* nodes[index]!.kill
            nodes[index] = yield* startNode(world, `node ${index} of step ${step}`, requests)
            everyNode.push(nodes[index])
          } else {
            yield* Tenant.remove(["customers", id])
            expected.delete(id)
          }
          if (action === "sign up") {
            yield* Effect.provide(setTimer(`step ${step}`), Layer.fresh(Tenant.layer(["customers", id])))
            expected.set(id, `${id}: step ${step}`)
          }
          yield* Effect.sleep(yield* pick([0, 50, 3_000, 12_000]))
        }
        yield* Effect.andThen(world.stopFaults, Effect.sleep("1 minute"))

        const stored = yield* Stream.runCollect(Admin.tenants.listAll())
        assert.sameMembers(stored.map((path) => path[1]), [...expected.keys()])
        for (const { apps } of nodes) assert.sameMembers(apps.at(-1)!.open, [...expected.keys()])
        // A job that a killed process has leased runs again only after the lease.
        yield* Effect.sleep("1 minute")
        const reports = everyNode.flatMap(({ apps }) => apps.flatMap((app) => app.reports))
        assert.includeMembers(reports, [...expected.values()])
        for (const id of expected.keys()) {
          const state = Effect.flatMap(meter, (client) => client.state)
          assert.strictEqual(yield* Effect.provide(state, Tenant.layer(["customers", id])), 1, "the timer fired once")
        }
      })
    ))
}
