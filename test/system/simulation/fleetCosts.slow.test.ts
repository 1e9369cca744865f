/** Counts what calls cost in a fleet of four hosts whose definition has an ordinary action and a lock. */
import { assert, it } from "@effect/vitest"
import { type Context, Deferred, Effect, Layer, Logger, Random, Schema } from "effect"
import { Backend, DgenServer, Tenant } from "effect-dgen"
import { run, type World } from "../../../src/testing/Simulation.ts"
import { interceptCommits } from "../../support/commits.ts"

/** Four callers meet on a server about as often as the 64 callers of the benchmark do on its 2,000. */
const SERVERS = 125

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: {
    /** Replies whether it has requested the action. */
    Add: DgenServer.call({ payload: Schema.Int, success: Schema.Boolean }),
    Pay: DgenServer.call({ locks: true })
  },
  actions: { Announce: Schema.Int }
}) {}

/** A version of the code. It says whether the call with a number requests the action. */
type Code = (number: number) => boolean

const PLAIN: Code = () => false
const ANNOUNCING: Code = () => true

interface Member {
  readonly context: Context.Context<Tenant.Tenant>
  readonly kill: Effect.Effect<void>
}

const zero = () => ({ attempts: 0, commits: 0, writes: 0, runs: 0 })

class Fleet {
  readonly #world: World
  #counts = zero()
  #processes = 0
  #calls = 0
  /** The numbers of the calls whose reply says that they have requested the action, and of the actions that have run. */
  readonly #requested: Array<number> = []
  readonly #announced: Array<number> = []

  constructor(world: World) {
    this.#world = world
  }

  #layer(code: Code, role: "host" | "guest"): Layer.Layer<never, unknown, Tenant.Tenant> {
    const behaviour = Counter.behaviour({
      init: Effect.succeed(0),
      handlers: {
        Add: (number, count) => {
          this.#counts.runs++
          return DgenServer.reply(code(number), count + 1, code(number) ? [Counter.action("Announce", number)] : [])
        },
        Pay: (_, count) => DgenServer.lock(count)
      }
    })
    if (role === "guest") return Counter.layerInline(behaviour)
    return Layer.provide(Counter.layerHost(behaviour, { lockTimeout: "1 minute" }), [
      Counter.layerActions({ Announce: (number) => Effect.sync(() => void this.#announced.push(number)) }),
      Counter.layerLocked({ Pay: (_, count) => Effect.as(Effect.sleep(20), DgenServer.reply(undefined, count + 1)) })
    ])
  }

  #counted(backend: Backend.Backend["Service"]): Backend.Backend["Service"] {
    const intercepted = interceptCommits(backend, ({ mutations }, commit) => {
      this.#counts.commits++
      this.#counts.writes += mutations.length
      return commit
    })
    return { ...intercepted, begin: Effect.tap(intercepted.begin, Effect.sync(() => this.#counts.attempts++)) }
  }

  /** Starts a process, and gives the others the time to notice it. */
  start(code: Code, role: "host" | "guest" = "host"): Effect.Effect<Member> {
    return Effect.gen({ self: this }, function*() {
      const started = yield* Deferred.make<Member["context"]>()
      const program = Layer.build(Layer.provideMerge(this.#layer(code, role), Tenant.layer(["fleet"]))).pipe(
        Effect.flatMap((context) => Deferred.succeed(started, context)),
        Effect.andThen(Effect.never),
        Effect.updateService(Backend.Backend, (backend) => this.#counted(backend))
      )
      const { kill } = yield* this.#world.spawn(`process ${++this.#processes}`, program)
      return yield* Effect.tap(
        Effect.map(Deferred.await(started), (context) => ({ context, kill })),
        Effect.sleep(3_000)
      )
    })
  }

  /** Creates the servers, which takes further writes. */
  populate({ context }: Member) {
    const create = (id: number) => this.#call(id, "Add")
    return Effect.provideContext(Effect.forEach(Array(SERVERS).keys(), create, { concurrency: "unbounded" }), context)
  }

  #call(id: number, tag: "Add" | "Pay") {
    return Effect.gen({ self: this }, function*() {
      const counter = yield* Counter.client({ tuid: [id] })
      const [number, options] = [++this.#calls, { timeout: "1 minute" }] as const
      if (tag === "Pay") yield* counter.call("Pay", undefined, options)
      else if (yield* counter.call("Add", number, options)) this.#requested.push(number)
    })
  }

  /** Makes calls to random servers from one caller in each process, and returns the cost of one call. */
  measure(members: ReadonlyArray<Member>, callsEach = 50, tag: "Add" | "Pay" = "Add") {
    const call = Effect.flatMap(Random.next, (random) => this.#call(Math.floor(SERVERS * random), tag))
    const callFrom = ({ context }: Member) => Effect.provideContext(Effect.replicateEffect(call, callsEach), context)
    return Effect.gen({ self: this }, function*() {
      this.#counts = zero()
      yield* Effect.forEach(members, callFrom, { concurrency: "unbounded" })
      const { attempts, commits, runs, writes } = this.#counts
      const calls = members.length * callsEach
      return { attempts: attempts / calls, commits: commits / calls, runs: runs / calls, writes: writes / calls }
    })
  }

  /** Asserts that every call has counted once, and that exactly the requested actions have run. */
  verify({ context }: Member) {
    return Effect.gen({ self: this }, function*() {
      yield* Effect.sleep("1 second")
      let count = 0
      for (let id = 0; id < SERVERS; id++) count += (yield* (yield* Counter.client({ tuid: [id] })).state) ?? 0
      assert.strictEqual(count, this.#calls)
      assert.sameMembers(this.#announced, this.#requested)
    }).pipe(Effect.provideContext(context))
  }
}

const test = (title: string, program: (fleet: Fleet) => Effect.Effect<void, unknown>) =>
  it.live(title, () =>
    run({ seed: 1, faults: { latencyMillis: 2 } }, (world) => program(new Fleet(world))).pipe(
      Effect.provide(Logger.layer([]))
    ))

const startHosts = (fleet: Fleet, code: Code) =>
  Effect.tap(Effect.replicateEffect(fleet.start(code), 4), (hosts) => fleet.populate(hosts[0]!))

const MAX_WRITES = 2.5

/** A few calls meet on a server, and each then takes the writes of a queued one. A small sample would depend on the seed. */
const measureWrites = (fleet: Fleet, members: ReadonlyArray<Member>) =>
  Effect.map(fleet.measure(members, Math.ceil(1_500 / members.length)), ({ writes }) => writes)

test(
  "a call that requests no action takes at most 2.5 writes, from a host or layerInline, also after a host is killed",
  Effect.fnUntraced(function*(fleet) {
    const hosts = yield* startHosts(fleet, PLAIN)
    const guest = yield* fleet.start(PLAIN, "guest")
    assert.isAtMost(yield* measureWrites(fleet, hosts), MAX_WRITES)
    assert.isAtMost(yield* measureWrites(fleet, [guest]), MAX_WRITES)
    yield* hosts.pop()!.kill
    assert.isAtMost(yield* measureWrites(fleet, hosts), MAX_WRITES)
    yield* fleet.verify(guest)
  })
)

test(
  "calls that always request an action waste few attempts, and each action runs once, also after a host is killed",
  Effect.fnUntraced(function*(fleet) {
    const hosts = yield* startHosts(fleet, ANNOUNCING)
    // Each process first has to learn what the handler does.
    yield* fleet.measure(hosts, 30)
    assert.isAtMost((yield* fleet.measure(hosts)).runs, 1.1)
    yield* Effect.andThen(Effect.sleep("1 second"), hosts.pop()!.kill)
    assert.isAtMost((yield* fleet.measure(hosts)).runs, 1.1)
    yield* fleet.verify(hosts[0]!)
  })
)

test(
  "an occasional action does not send the other calls of its message to the host",
  Effect.fnUntraced(function*(fleet) {
    const hosts = yield* startHosts(fleet, (number) => number % 10 === 0)
    // Each tenth call may take the 15 writes of a queued one.
    assert.isAtMost(yield* measureWrites(fleet, hosts), 0.9 * MAX_WRITES + 1.5)
    yield* fleet.verify(hosts[0]!)
  })
)

test(
  "a guest runs a message again when its handler stops requesting actions",
  Effect.fnUntraced(function*(fleet) {
    let code = ANNOUNCING
    const hosts = yield* startHosts(fleet, (number) => code(number))
    yield* fleet.measure(hosts, 30)
    code = PLAIN
    yield* fleet.measure(hosts, 60)
    yield* Effect.sleep("2 seconds")
    assert.isAtMost(yield* measureWrites(fleet, hosts), MAX_WRITES)
  })
)

for (const [change, before, after] of [["adds", PLAIN, ANNOUNCING], ["removes", ANNOUNCING, PLAIN]] as const) {
  test(
    `in a rolling deploy that ${change} an action, each call counts once, and runs the action of the code that handled it`,
    Effect.fnUntraced(function*(fleet) {
      const old = yield* startHosts(fleet, before)
      const next: Array<Member> = []
      while (old.length > 0) {
        next.push(yield* fleet.start(after))
        const plain = before === PLAIN ? old : next
        assert.isAtMost(yield* measureWrites(fleet, plain), MAX_WRITES)
        yield* fleet.measure([...old, ...next], 10)
        yield* Effect.andThen(Effect.sleep("1 second"), old.pop()!.kill)
        yield* fleet.measure([...old, ...next], 5)
      }
      yield* fleet.verify(next[0]!)
    })
  )
}

test(
  "a locked call takes two commits on its server's host",
  Effect.fnUntraced(function*(fleet) {
    const host = yield* fleet.start(PLAIN)
    const { attempts, commits } = yield* fleet.measure([host], 50, "Pay")
    assert.isAtMost(commits, 2.2)
    assert.isAtMost(attempts, 5.2)
    yield* fleet.verify(host)
  })
)
