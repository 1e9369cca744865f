/** Simulated processes that host and call the same servers, on a store of limited capacity. */
import { assert, it } from "@effect/vitest"
import { type Context, Deferred, type Duration, Effect, Fiber, Layer, Logger, Random, Schema, type Scope } from "effect"
import { type Backend, DgenServer, Jobs, Tenant, Transaction } from "effect-dgen"
import { Simulation } from "effect-dgen/testing"
import { seeds } from "../../../support/seed.ts"
import { NIGHTLY } from "../../../support/tier.ts"
import { LimitedStore } from "../limitedStore.ts"
import { type Counts, offer, outcomeOf, type Request } from "../traffic.ts"

const messages = {
  /** Writes a row with the id in its payload, which costs as much as five keys. */
  Add: DgenServer.call({ payload: Schema.Int }),
  Note: DgenServer.cast(),
  /** Records the id in its payload. */
  Log: DgenServer.cast({ payload: Schema.Int }),
  Tell: DgenServer.info(),
  Crash: DgenServer.call(),
  /** Never replies. */
  Defer: DgenServer.call(),
  /** Holds the lock for an hour. */
  Lock: DgenServer.call({ locks: true }),
  /** Requests an action that takes an hour. */
  Act: DgenServer.cast(),
  /** Calls the servers in its payload one through the other, each under its lock. */
  Relay: DgenServer.call({ payload: Schema.Array(Schema.Int), locks: true })
}
const shape = { state: Schema.Int, messages, actions: { Sleep: {} } }

export class Hosted extends DgenServer.Service<Hosted>()("Hosted", { ...shape, hosted: true }) {}

/** No process hosts this definition. */
export class Absent extends DgenServer.Service<Absent>()("Absent", { ...shape, hosted: true }) {}

export class Started extends DgenServer.Service<Started>()("Started", {
  state: Schema.Int,
  messages: { Add: messages.Add, Note: messages.Note }
}) {}

export const tenant = Tenant.layer(["overload"])

export const client = (server: number) => Hosted.client({ tuid: [server] })

export const PATIENT = { timeout: "10 minutes" } as const

/** The hosts, whose handlers record their runs. */
export class Application {
  /** The ids of `Add`, in the order of their first runs. */
  readonly added = new Set<number>()
  /** The ids of `Log`, in the order of their first runs. */
  readonly logged = new Set<number>()
  noteCount = 0
  crashCount = 0

  readonly #handlers = {
    Add: (id: number, state: number) => {
      this.added.add(id)
      return Effect.as(Transaction.set([id], new Uint8Array(1_000)), DgenServer.reply(undefined, state + 1))
    },
    Note: (_: unknown, state: number) => {
      this.noteCount++
      return DgenServer.noReply(state + 1)
    }
  }

  readonly started = Started.behaviour({ init: Effect.succeed(0), handlers: this.#handlers })

  readonly #hosted = Hosted.behaviour({
    init: Effect.succeed(0),
    handlers: {
      ...this.#handlers,
      Log: (id, state) => {
        this.logged.add(id)
        return DgenServer.noReply(state)
      },
      Tell: (_, state) => DgenServer.noReply(state),
      Crash: () => Effect.die(this.crashCount++),
      Defer: (_, state) => DgenServer.noReply(state),
      Lock: (_, state) => DgenServer.lock(state),
      Act: (_, state) => DgenServer.noReply(state, [Hosted.action("Sleep", {})]),
      Relay: (_, state) => DgenServer.lock(state)
    }
  })

  readonly #options = { lockTimeout: "2 hours", shutdownGrace: 0, deadLetterThreshold: Infinity } as const

  readonly layerHost = Layer.provide(Hosted.layerHost(this.#hosted, this.#options), [
    Hosted.layerActions({ Sleep: () => Effect.sleep("1 hour") }),
    Hosted.layerLocked({
      Lock: (_, state) => Effect.as(Effect.sleep("1 hour"), DgenServer.reply(undefined, state)),
      Relay: Effect.fnUntraced(function*([next, ...rest], state) {
        if (next !== undefined) yield* (yield* client(next)).call("Relay", rest, PATIENT)
        return DgenServer.reply(undefined, state)
      }, Effect.orDie)
    })
  ])
}

type Services = Backend.Backend | Tenant.Tenant | Scope.Scope

/** `1x` and `2x` are one and two processes that host and call. In `1+1` and `1+2`, one process calls and the others host. */
export type Shape = "1x" | "2x" | "1+1" | "1+2"

interface Target {
  call(tag: "Add", id: number, options: { readonly timeout?: Duration.Input }): Effect.Effect<void, unknown>
}

export class Fleet extends Application {
  readonly store = new LimitedStore(2_000)
  readonly hosts: Array<Simulation.Process> = []
  readonly outcomes = new Map<number, string>()
  readonly #world: Simulation.World
  readonly #callers: Array<Context.Context<Services>> = []
  #nextId = 0
  #turn = 0

  constructor(world: Simulation.World) {
    super()
    this.#world = world
  }

  /** Starts a process, and returns its services once it has built `layer`. */
  spawn<A, E>(layer: Layer.Layer<A, E, Tenant.Tenant | Backend.Backend>, store = this.store) {
    return Effect.gen({ self: this }, function*() {
      const ready = yield* Deferred.make<Context.Context<Services | A>>()
      const serve = Effect.andThen(Deferred.into(Effect.context<Services | A>(), ready), Effect.never)
      const program = store.provide(Effect.provide(serve, Layer.provideMerge(layer, tenant)))
      const process = yield* this.#world.spawn("process", program as Effect.Effect<never, unknown, Backend.Backend>)
      return { process, context: yield* Deferred.await(ready) }
    })
  }

  /** Starts the processes. A separate caller can have its own store, so that only the hosts are slow. */
  start(shape: Shape, callerStore = this.store) {
    return Effect.gen({ self: this }, function*() {
      for (let count = shape.includes("2") ? 2 : 1; count > 0; count--) {
        const { context, process } = yield* this.spawn(this.layerHost)
        this.hosts.push(process)
        if (shape.endsWith("x")) this.#callers.push(context)
      }
      if (shape.includes("+")) this.#callers.push((yield* this.spawn(Layer.empty, callerStore)).context)
      yield* Effect.sleep("2 seconds")
    })
  }

  /** Runs an effect in a calling process. These take turns. */
  run<A, E>(effect: Effect.Effect<A, E, Services>): Effect.Effect<A, E> {
    return Effect.suspend(() => runIn(this.#callers[this.#turn++ % this.#callers.length]!, effect))
  }

  /** Calls `Add` with a new id, and records the outcome. */
  addTo(target: Effect.Effect<Target, unknown, Services>, options: Parameters<Target["call"]>[2] = {}) {
    return this.run(Effect.flatMap(target, (server) => {
      const id = this.#nextId++
      const call = server.call("Add", id, options)
      return Effect.onExit(call, (exit) => Effect.sync(() => this.outcomes.set(id, outcomeOf(exit))))
    }))
  }

  /** Returns a request that calls one of the first `servers` hosted servers at random. */
  add(servers = 10_000, options?: Parameters<Target["call"]>[2]): Request {
    return () => this.addTo(Effect.flatMap(Random.nextIntBetween(0, servers - 1), client), options)
  }

  /** Checks that every answered call is stored, and that no handler has seen a rejected one. */
  readonly checkEffects = Effect.gen({ self: this }, function*() {
    const rows = yield* Effect.provide(Tenant.transact(Transaction.getRange([])), tenant)
    const stored = new Set(rows.map(({ key }) => key[0]))
    const isWrong = ([id, outcome]: [number, string]) =>
      outcome === "Overloaded" ? this.added.has(id) : outcome === "answered" && !stored.has(id)
    assert.deepStrictEqual([...this.outcomes].filter(isWrong), [])
  })
}

/** Runs an effect in the process to which the services belong. */
export const runIn = <A, E, R>(context: Context.Context<R>, effect: Effect.Effect<A, E, NoInfer<R>>) =>
  Effect.acquireUseRelease(Effect.sync(() => Effect.runForkWith(context)(effect)), Fiber.join, Fiber.interrupt)

/** Runs an effect as the only attempt of a job of its own type. */
export const inJob = Effect.fnUntraced(
  function*<A>(fleet: Fleet, name: string, work: Effect.Effect<A, unknown, Tenant.Tenant>) {
    const type = Jobs.make(name, { data: Schema.Int })
    const result = yield* Deferred.make<A, unknown>()
    yield* Effect.provide(Tenant.transact(type.add(0, 0)), tenant)
    yield* fleet.run(Layer.build(type.layerWorker(() => Effect.asVoid(Deferred.into(work, result)))))
    return yield* Deferred.await(result)
  }
)

export const assertAllAnswered = (counts: Counts): void =>
  assert.deepStrictEqual(Object.keys(counts), ["answered"], JSON.stringify(counts))

/** Asserts that all requests at the given rate are answered. */
export const assertServes = (perSecond: number, seconds: number, request: Request) =>
  Effect.map(Effect.flatten(offer(perSecond, seconds, request)), assertAllAnswered)

/** Defines a test that runs in a simulation without faults, and then checks the effects of its calls. */
export const test = (
  title: string,
  tier: "gate" | "nightly",
  program: (fleet: Fleet) => Effect.gen.Return<void, unknown, Backend.Backend | Scope.Scope>
): void => {
  for (const seed of seeds(1)) {
    it.live(`${title} (seed ${seed})`, () =>
      Simulation.run({ seed }, (world) => {
        const fleet = new Fleet(world)
        return Effect.andThen(Effect.gen(() => program(fleet)), fleet.checkEffects)
      }).pipe(Effect.provide(Logger.layer([]))), tier === "gate" ? {} : NIGHTLY)
  }
}

/** Puts one case of a table in the gate. */
export const gateIf = (condition: boolean) => condition ? "gate" : "nightly"
