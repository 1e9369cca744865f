/** Type tests for starting a server: required services, options, clients and transactional operations. */
import { Effect, Exit, Layer, type Option, Schedule, Schema, type Scope } from "effect"
import { Admin, type BackendError, DgenQueue, DgenServer, Tenant, type Transaction } from "effect-dgen"
import { describe, expect, it } from "tstyche"
import type { UnstableShape } from "../../src/internal/base/platform/unstableShape.ts"
import type { LockInfo } from "../../src/internal/tools/admin/servers/problems.ts"
import { behaviour, Counter, handlers, init, Other, Overflow, type State } from "./counter.ts"

const messages = { Value: DgenServer.call(), Add: DgenServer.cast() }

class Plain extends DgenServer.Service<Plain>()("Plain", { state: Schema.Int, messages }) {}

class Empty extends DgenServer.Service<Empty>()("Empty", { state: Schema.Int, messages, actions: {} }) {}

class WithActions extends DgenServer.Service<WithActions>()("WithActions", {
  state: Schema.Int,
  messages,
  actions: { Beep: Schema.Void }
}) {}

class Locking extends DgenServer.Service<Locking>()("Locking", {
  state: Schema.Int,
  messages: { ...messages, Import: DgenServer.info({ locks: true }) }
}) {}

declare const tenant: Layer.Layer<Tenant.Tenant>
declare const plain: DgenServer.Behaviour<Plain, never>
declare const empty: DgenServer.Behaviour<Empty, never>
declare const withActions: DgenServer.Behaviour<WithActions, never>
declare const locking: DgenServer.Behaviour<Locking, never>
declare const other: DgenServer.Behaviour<Other, never>

describe("requirements of layer", () => {
  it("layer requires only a tenant if the definition has no actions or locks", () => {
    expect(Plain.layer(plain)).type.toBe<Layer.Layer<Plain, DgenServer.StartError, Tenant.Tenant>>()
    expect(Empty.layer(empty)).type.toBe<Layer.Layer<Empty, DgenServer.StartError, Tenant.Tenant>>()
  })

  it("layer requires the action handlers if the definition has actions", () => {
    expect(WithActions.layer(withActions)).type.toBe<
      Layer.Layer<WithActions, DgenServer.StartError, Tenant.Tenant | DgenServer.ActionsOf<"WithActions">>
    >()
  })

  it("layer requires the locked handlers if a message locks", () => {
    expect(Locking.layer(locking)).type.toBe<
      Layer.Layer<Locking, DgenServer.StartError, Tenant.Tenant | DgenServer.LockedOf<"Locking">>
    >()
  })

  it("layer requires both kinds of handler if the definition has actions and locks", () => {
    expect(Counter.layer(behaviour)).type.toBe<
      Layer.Layer<
        Counter,
        DgenServer.StartError,
        Tenant.Tenant | DgenServer.ActionsOf<"Counter"> | DgenServer.LockedOf<"Counter">
      >
    >()
  })

  it("layer has no requirements once the handlers and the tenant are provided", () => {
    const live = Counter.layer(behaviour).pipe(
      Layer.provide([
        Counter.layerActions({ Announce: () => Effect.void, Beep: () => Effect.void }),
        Counter.layerLocked({
          Import: (_, state) => DgenServer.reply(1, state),
          Sync: (_, state) => DgenServer.noReply(state)
        })
      ]),
      Layer.provide(tenant)
    )
    expect(live).type.toBe<Layer.Layer<Counter, DgenServer.StartError>>()
  })
})

describe("missing layers", () => {
  const run = <A, E>(program: Layer.Layer<A, E>) => Effect.runPromise(Layer.launch(program))

  it("the compiler error names the missing layer and its definition", () => {
    // @ts-expect-error 'ActionsOf<"WithActions", "provide the layerActions of WithActions">' is not assignable to type 'never'
    void run(Layer.provide(WithActions.layer(withActions), tenant))
    // @ts-expect-error 'LockedOf<"Locking", "provide the layerLocked of Locking">' is not assignable to type 'never'
    void run(Layer.provide(Locking.layer(locking), tenant))
    // @ts-expect-error Type 'Tenant' is not assignable to type 'never'
    void run(Plain.layer(plain))
    // @ts-expect-error "provide the layerActions of WithActions"> | LockedOf<"Locking", "provide the layerLocked of Locking">
    void run(Layer.provide(Layer.merge(WithActions.layer(withActions), Locking.layer(locking)), tenant))
  })

  it("the action layer of another definition does not satisfy the requirement", () => {
    const others = Other.layerActions({ Shout: () => Effect.void })
    // @ts-expect-error 'ActionsOf<"WithActions", "provide the layerActions of WithActions">' is not assignable to type 'never'
    void run(WithActions.layer(withActions).pipe(Layer.provide(others), Layer.provide(tenant)))
  })
})

describe("a behaviour", () => {
  it("layer and start accept only a behaviour of the same definition", () => {
    // @ts-expect-error Argument of type 'Behaviour<Other, never>' is not assignable to parameter of type
    Counter.layer(other)
    // @ts-expect-error Argument of type 'Behaviour<Other, never>' is not assignable to parameter of type
    Counter.start(other, { tuid: ["counter"] })
    // @ts-expect-error 'init' does not exist in type 'Behaviour<Counter, unknown>'
    Counter.layer({ init, handlers })
  })

  it("layer and start fail with the error of init or with StartError", () => {
    const failing = Counter.behaviour({ init: Effect.fail(new Overflow({ max: 1 })), handlers })
    const layer = Counter.layer(failing)
    const start = Counter.start(failing, { tuid: ["counter"] })
    expect<Layer.Error<typeof layer>>().type.toBe<Overflow | DgenServer.StartError>()
    expect<Effect.Error<typeof start>>().type.toBe<Overflow | DgenServer.StartError>()
  })
})

describe("start", () => {
  it("start requires the same services as layer, and a scope", () => {
    expect(Plain.start(plain, { tuid: ["plain", 1] })).type.toBe<
      Effect.Effect<Plain["Service"], DgenServer.StartError, Scope.Scope | Tenant.Tenant>
    >()
    const acts = WithActions.start(withActions, { tuid: ["withActions", 1] })
    expect<Effect.Services<typeof acts>>().type.toBe<
      Scope.Scope | Tenant.Tenant | DgenServer.ActionsOf<"WithActions">
    >()
    const locks = Locking.start(locking, { tuid: ["locking", 1] })
    expect<Effect.Services<typeof locks>>().type.toBe<Scope.Scope | Tenant.Tenant | DgenServer.LockedOf<"Locking">>()
    const both = Counter.start(behaviour, { tuid: ["counter", 1] })
    expect<Effect.Services<typeof both>>().type.toBe<
      Scope.Scope | Tenant.Tenant | DgenServer.ActionsOf<"Counter"> | DgenServer.LockedOf<"Counter">
    >()
  })

  it("start returns the service type of the definition", () => {
    const start = Counter.start(behaviour, { tuid: ["counter"] })
    expect<Effect.Success<typeof start>>().type.toBe<Counter["Service"]>()
    expect<Effect.Success<typeof Counter>>().type.toBe<Counter["Service"]>()
    expect<Effect.Services<typeof Counter>>().type.toBe<Counter>()
  })

  it("start requires a valid tuid, and layer does not take a tuid", () => {
    // @ts-expect-error Expected 2 arguments, but got 1
    Counter.start(behaviour)
    // @ts-expect-error Property 'tuid' is missing in type '{}'
    Counter.start(behaviour, {})
    // @ts-expect-error Type 'string' is not assignable to type 'Tuple'
    Counter.start(behaviour, { tuid: "counter" })
    // @ts-expect-error Type '{}' is not assignable to type
    Counter.start(behaviour, { tuid: [{}] })
    // @ts-expect-error 'tuid' does not exist in type 'Options'
    Counter.layer(behaviour, { tuid: ["counter"] })
  })
})

describe("options", () => {
  it("layer accepts all documented options", () => {
    Counter.layer(behaviour, {
      consume: true,
      reset: false,
      deadLetterThreshold: 3,
      consumeK: 10,
      lockTimeout: "30 seconds",
      shutdownGrace: { seconds: 5 },
      actionTimeout: "2 minutes",
      cache: true,
      restart: Schedule.exponential("1 second")
    })
    Counter.layer(behaviour, { lockTimeout: Infinity, restart: Schedule.recurs(3), consumeK: undefined })
  })

  it("layer and start reject unknown options and options of the wrong type", () => {
    // @ts-expect-error Type 'string' is not assignable to type 'boolean | undefined'
    Counter.layer(behaviour, { consume: "no" })
    // @ts-expect-error Type 'number' is not assignable to type 'boolean | undefined'
    Counter.layer(behaviour, { reset: 1 })
    // @ts-expect-error Type 'number' is not assignable to type 'boolean | undefined'
    Counter.layer(behaviour, { cache: 1 })
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    Counter.layer(behaviour, { consumeK: "10" })
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    Counter.layer(behaviour, { deadLetterThreshold: "never" })
    // @ts-expect-error Type '"a while"' is not assignable to type
    Counter.layer(behaviour, { lockTimeout: "a while" })
    // @ts-expect-error Type '"a while"' is not assignable to type
    Counter.layer(behaviour, { shutdownGrace: "a while" })
    // @ts-expect-error Type 'true' is not assignable to type 'Input | undefined'
    Counter.layer(behaviour, { actionTimeout: true })
    // @ts-expect-error Type 'string' is not assignable to type 'Schedule<unknown, unknown
    Counter.start(behaviour, { tuid: ["counter"], restart: "1 second" })
    // @ts-expect-error 'consumeN' does not exist in type
    Counter.layer(behaviour, { consumeN: 1 })
  })

  it("the restart schedule cannot require services", () => {
    const withService = null! as Schedule.Schedule<unknown, unknown, never, Other>
    // @ts-expect-error Type 'Other' is not assignable to type 'never'
    Counter.layer(behaviour, { restart: withService })
  })
})

describe("client", () => {
  it("client requires a tenant but no behaviour", () => {
    const client = Counter.client()
    expect<Effect.Services<typeof client>>().type.toBe<Tenant.Tenant>()
    expect<Effect.Error<typeof client>>().type.toBe<DgenServer.InvalidTuid>()
    expect(Counter.client({ tuid: ["counter", 1] })).type.toBe<typeof client>()
    // @ts-expect-error Type 'string' is not assignable to type 'readonly Element[]'
    Counter.client({ tuid: "counter" })
  })

  it("a client has only the members for calls, casts, timers, events and inspection", () => {
    const client = {} as Effect.Success<ReturnType<typeof Counter.client>>
    const service = {} as Counter["Service"]
    expect<typeof client.call>().type.toBe<typeof service.call>()
    expect<typeof client.cast>().type.toBe<typeof service.cast>()
    expect<typeof client.castAll>().type.toBe<typeof service.castAll>()
    expect<typeof client.state>().type.toBe<typeof service.state>()
    expect<keyof typeof client>().type.toBe<
      | "call"
      | "cast"
      | "castAll"
      | "castLater"
      | "cancelTimer"
      | "timers"
      | "queueLength"
      | "result"
      | "locked"
      | "state"
      | "changes"
      | "emit"
      | "events"
    >()
    expect(service).type.toBeAssignableTo<typeof client>()
  })
})

describe("castTx and castAllTx", () => {
  it("castTx and castAllTx are transaction effects", () => {
    expect(Counter.castTx("Add", { by: 1 })).type.toBe<
      Effect.Effect<void, DgenServer.CastTxError, Transaction.Transaction>
    >()
    expect(Counter.castTx("Clear")).type.toBe<
      Effect.Effect<void, DgenServer.CastTxError, Transaction.Transaction>
    >()
    expect(Counter.castAllTx([["Add", { by: 1 }], ["Clear"]], { tuid: ["counter", 1] })).type.toBe<
      Effect.Effect<void, DgenServer.CastTxError, Transaction.Transaction>
    >()
    expect<DgenServer.CastTxError>().type.toBe<
      DgenServer.PayloadTooLarge | DgenServer.QueueFull
    >()
  })

  it("castTx and castAllTx take the tuid after the payload", () => {
    Counter.castTx("Add", { by: 1 }, { tuid: ["counter", 1] })
    Counter.castTx("Clear", undefined, { tuid: ["counter", 1] })
    // @ts-expect-error Argument of type '{ tuid: (string | number)[]; }' is not assignable to parameter of type 'undefined'
    Counter.castTx("Clear", { tuid: ["counter", 1] })
    // @ts-expect-error Type 'string' is not assignable to type 'readonly Element[]'
    Counter.castAllTx([["Clear"]], { tuid: "counter" })
  })

  it("castTx and castAllTx accept only casts with their declared payloads", () => {
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    Counter.castTx("Add", { by: "1" })
    // @ts-expect-error 'more' does not exist in type
    Counter.castTx("Add", { by: 1, more: 2 })
    // @ts-expect-error Expected 2-3 arguments, but got 1
    Counter.castTx("Add")
    // @ts-expect-error Argument of type '"Value"' is not assignable to parameter of type '"Add" | "Clear" | "Sync"'
    Counter.castTx("Value")
    // @ts-expect-error Argument of type '"Tick"' is not assignable to parameter of type '"Add" | "Clear" | "Sync"'
    Counter.castTx("Tick")
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    Counter.castAllTx([["Add", { by: "1" }]])
    // @ts-expect-error Type '"Value"' is not assignable to type '"Add" | "Clear" | "Sync"'
    Counter.castAllTx([["Value"]])
  })
})

describe("replyTo", () => {
  const from = {} as DgenServer.From

  it("replyTo is a transaction effect that cannot fail", () => {
    expect(Counter.replyTo(from, Exit.succeed(1))).type.toBe<Effect.Effect<boolean, never, Transaction.Transaction>>()
  })

  it("replyTo accepts only an Exit with the types of the server's calls", () => {
    Counter.replyTo(from, Exit.succeed(1))
    Counter.replyTo(from, Exit.void)
    Counter.replyTo(from, Exit.fail(new Overflow({ max: 1 })))
    Counter.replyTo(from, Exit.die("broken"))
    // @ts-expect-error is not assignable to type
    Counter.replyTo(from, Exit.succeed("1"))
    // @ts-expect-error Type 'string' is not assignable to type 'Overflow'
    Counter.replyTo(from, Exit.fail("overflow"))
    // @ts-expect-error Argument of type '{}' is not assignable to parameter of type 'From<any>'
    Counter.replyTo({}, Exit.succeed(1))
    // @ts-expect-error Argument of type 'number' is not assignable to parameter of type
    Counter.replyTo(from, 1)
  })
})

describe("admin operations", () => {
  it("queue returns a DgenQueue", () => {
    expect(Counter.queue()).type.toBe<DgenQueue.DgenQueue>()
    expect(Counter.queue({ tuid: ["counter", 1] })).type.toBe<DgenQueue.DgenQueue>()
    expect(DgenQueue.length(Counter.queue())).type.toBe<Effect.Effect<number, never, Transaction.Transaction>>()
  })

  it("Admin.servers.lock and unlock are transaction effects", () => {
    expect(Admin.servers.lock("Counter", ["Counter"])).type.toBe<
      Effect.Effect<
        Option.Option<UnstableShape<LockInfo>>,
        Admin.InvalidOption | Admin.NameNotFound,
        Transaction.Transaction
      >
    >()
    expect(Admin.servers.unlock("Counter", ["counter", 1])).type.toBe<
      Effect.Effect<
        boolean,
        Admin.InvalidOption | Admin.NameNotFound | Admin.OperationRefused,
        Transaction.Transaction
      >
    >()
    const run = Tenant.transact(Admin.servers.unlock("Counter", ["Counter"]))
    expect<typeof run>().type.toBe<
      Effect.Effect<
        boolean,
        | Admin.InvalidOption
        | Admin.NameNotFound
        | Admin.OperationRefused
        | BackendError.BackendError,
        Tenant.Tenant
      >
    >()
  })
})

describe("outcome constructors", () => {
  const state = {} as State

  it("an outcome's type is inferred from its arguments", () => {
    expect(DgenServer.reply(1, state)).type.toBe<DgenServer.Reply<1, State, never>>()
    expect(DgenServer.noReply(state)).type.toBe<DgenServer.NoReply<State, never>>()
    expect(DgenServer.noReply(state, [Counter.action("Beep")])).type.toBe<DgenServer.NoReply<State, "Counter">>()
    expect(DgenServer.stop("done", state)).type.toBe<DgenServer.Stop<State, never>>()
    expect(DgenServer.lock(state)).type.toBe<DgenServer.Lock<State>>()
    expect(DgenServer.at(["a"], state)).type.toBe<DgenServer.At<State, readonly ["a"]>>()
    expect(DgenServer.halt).type.toBe<DgenServer.HaltActions>()
    expect(DgenServer.update((fresh: State) => DgenServer.noReply(fresh))).type.toBe<
      DgenServer.Update<State, DgenServer.NoReply<State, never>, never>
    >()
    expect<DgenServer.Update<State, 1, Overflow>["apply"]>().type.toBe<
      (state: State) => 1 | Effect.Effect<1, Overflow, Transaction.Transaction>
    >()
  })

  it("outcome constructors reject missing and invalid arguments", () => {
    // @ts-expect-error Expected 2-3 arguments, but got 1
    DgenServer.reply(1)
    // @ts-expect-error Expected 2-3 arguments, but got 1
    DgenServer.stop("done")
    // @ts-expect-error Argument of type '{}' is not assignable to parameter of type
    DgenServer.noReply(state, {})
    // @ts-expect-error is not assignable to type 'ActionRequest<
    DgenServer.noReply(state, ["Beep"])
  })
})
