/** Tests the progress of hosts beside busy guests, and the costs of a guest, on a simulated remote store. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, type Scope } from "effect"
import { Backend } from "effect-dgen"
import { afterEach, vi } from "vitest"
import { ActivationTable } from "../../../src/internal/server/hosting/activationTable.ts"
import { allFaults, type Faults, run, type World } from "../../../src/testing/Simulation.ts"
import { makeNotebooks } from "../../server/hosting/notebooks.ts"
import { makeObservations, tenant } from "./guests.ts"
import { guests } from "./scenarios.ts"

afterEach(() => void vi.restoreAllMocks())

const quiet = Effect.provide(Logger.layer([]))

const simulate = (
  program: (world: World) => Effect.Effect<unknown, unknown, Backend.Backend | Scope.Scope>,
  faults: Faults = { latencyMillis: 2 }
) => quiet(run({ seed: 1, faults }, (world) => Effect.scoped(program(world))))

const runIn = (world: World, name: string, program: Parameters<World["spawn"]>[1]) =>
  Effect.flatMap(world.spawn(name, program), ({ exit }) => Effect.flatten(exit))

const address = { tuid: ["busy"] }
const { Book: HostedBook, layerHost } = makeNotebooks("host")
const { Book, layerInline } = makeNotebooks("guest")
const asGuest = Effect.provide(Layer.provideMerge(layerInline, tenant))
const publish = Effect.provide(Effect.void, Layer.provide(layerHost(), tenant))

type HostedClient = Effect.Success<ReturnType<typeof HostedBook.hosted>>

const untilLine = (book: HostedClient, line: string) =>
  Effect.repeat(Effect.delay(book.state, 50), { until: (state) => state!.lines.includes(line) })

const HOST_WORK: Record<string, (book: HostedClient) => Effect.Effect<unknown, unknown>> = {
  "a slow call": (book) => book.call("Study", "slow"),
  "several slow calls": (book) => Effect.replicateEffect(book.call("Study", "slow"), 3, { concurrency: 3 }),
  "a slow priority call": (book) => book.priorityCall("Study", "slow"),
  "a timer": (book) => Effect.andThen(book.castLater("Note", "timer", { delay: 100 }), untilLine(book, "timer"))
}

for (const tag of ["Add", "Postpone"] as const) {
  it.live.each(Object.keys(HOST_WORK))(
    `a guest that calls ${tag} without a pause does not starve %s`,
    (work) =>
      simulate(Effect.fnUntraced(function*(world) {
        let inlineCalls = 0
        const busy = Effect.flatMap(
          Book.client(address),
          (book) => Effect.forever(Effect.map(book.call(tag, ""), (by) => inlineCalls += by === "guest" ? 1 : 0))
        )
        const untilInline = Effect.suspend(() => {
          const target = inlineCalls + 20
          return Effect.repeat(Effect.sleep(10), { until: () => inlineCalls > target })
        })
        const host = Effect.gen(function*() {
          yield* world.spawn("guest", asGuest(busy))
          for (let round = 0; round < 8; round++) {
            yield* untilInline
            yield* Effect.timeout(HOST_WORK[work]!(yield* HostedBook.hosted({ tuid: address.tuid })), "500 millis")
          }
        })
        yield* runIn(world, "host", Effect.provide(host, Layer.provideMerge(layerHost(), tenant)))
      }))
  )
}

/** Runs a program on a backend that counts its transaction attempts. */
const counting = (counts: { attempts: number }) =>
  Effect.updateService(Backend.Backend, (backend) => ({
    ...backend,
    begin: Effect.tap(backend.begin, Effect.sync(() => counts.attempts++))
  }))

it.live("an idle process with layerInline uses the store only for its watch of the pause", () =>
  simulate(Effect.fnUntraced(function*(world) {
    yield* world.spawn("host", Layer.launch(Layer.provide(layerHost(), tenant)))
    const counts = { attempts: 0 }
    const program = Effect.gen(function*() {
      yield* Effect.sleep("1 second")
      const book = yield* Book.client(address)
      for (const tag of ["Add", "Remind", "Mail", "Repeat", "Add"] as const) {
        yield* book.call(tag, "", { idempotencyKey: tag === "Add" ? undefined : tag })
      }
      // The layer writes its activity once, a minute after the first call.
      yield* Effect.sleep("2 minutes")
      counts.attempts = 0
      yield* Effect.sleep("3 hours")
      // The watch is polled once after each of the host's two sweeps of the expired keys, which are a minute apart.
      assert.isAtMost(counts.attempts, 2)
    })
    yield* runIn(world, "guest", counting(counts)(asGuest(program)))
  })))

it.live("layerInline keeps at most 1,000 servers in memory", () =>
  simulate(Effect.fnUntraced(function*(world) {
    yield* runIn(world, "host", publish)
    const pin = vi.spyOn(ActivationTable.prototype, "pin")
    const call = (id: number) => Effect.flatMap(Book.client({ tuid: [id] }), (book) => book.call("Add", ""))
    yield* runIn(world, "guest", asGuest(Effect.forEach(Array(1_100).keys(), call, { concurrency: 50 })))
    assert.strictEqual((pin.mock.contexts[0] as ActivationTable).servers.length, 1_000)
  })))

it.live("a guest's call whose commit has an unknown result takes effect once, and is not enqueued", () =>
  simulate(
    Effect.fnUntraced(function*(world) {
      yield* runIn(world, "host", publish)
      const lines = Array.from({ length: 40 }, (_, line) => `${line}`)
      const program = Effect.gen(function*() {
        const book = yield* Book.client(address)
        for (const line of lines) assert.strictEqual(yield* book.call("Add", line, { timeout: "1 minute" }), "guest")
        assert.deepStrictEqual([(yield* book.state)?.lines, yield* book.queueLength], [lines, 0])
      })
      yield* runIn(world, "guest", asGuest(program))
    }),
    { commitUnknown: 0.3 }
  ))

it.live(
  "in the scenario of guests, calls run inline, are left to a host, find a full queue, and request actions",
  () =>
    Effect.gen(function*() {
      const missing = new Set(["guest", "host", "QueueFull", "action"])
      for (let seed = 1; seed <= 20 && missing.size > 0; seed++) {
        const observed = makeObservations()
        assert.deepStrictEqual(
          (yield* guests("guests", allFaults, () => observed).run(seed)).problems,
          [],
          `seed ${seed}`
        )
        for (const result of observed.results) missing.delete(result)
        if (observed.announced.length > 0) missing.delete("action")
      }
      assert.isEmpty(missing)
    }).pipe(quiet)
)
