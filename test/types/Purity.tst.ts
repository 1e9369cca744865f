/**
 * Type tests for code that runs in a transaction. It can require only `Transaction`, and the compiler error explains
 * why.
 */
import { Effect, Schema, Scope } from "effect"
import { DgenServer, DgenWorkflow, Tenant, Transaction } from "effect-dgen"
import { describe, expect, it } from "tstyche"
import { Counter, download, handle, handlers, HttpClient, init, Other, type State } from "./counter.ts"

const scoped = Effect.addFinalizer(() => Effect.void)

describe("call handlers", () => {
  it("a call handler cannot require an HTTP client", () => {
    // @ts-expect-error "the handler of Value requires a service", HttpClient,
    Counter.behaviour({
      init,
      handlers: {
        ...handlers,
        Value: Effect.fnUntraced(function*(_, state) {
          const http = yield* HttpClient
          return DgenServer.reply(yield* http.get("https://example.org"), state)
        })
      }
    })
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    handle({ Value: (_, state) => Effect.map(download, (n) => DgenServer.reply(n, state)) })
    handle({
      // @ts-expect-error a transaction body may require only Transaction: it can run many times
      Value: (_, state) =>
        Effect.gen(function*() {
          return DgenServer.reply(yield* download, state)
        })
    })
  })

  it("a call handler cannot require a scope", () => {
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    handle({ Value: (_, state) => Effect.as(scoped, DgenServer.reply(1, state)) })
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    handle({ Value: (_, state) => Effect.as(Scope.Scope, DgenServer.reply(1, state)) })
    handle({ Value: (_, state) => Effect.scoped(Effect.as(scoped, DgenServer.reply(1, state))) })
  })

  it("a call handler cannot require its own server or another server", () => {
    // @ts-expect-error is missing in type 'Other' but required in type 'Transaction<
    handle({ Value: (_, state) => Effect.as(Other, DgenServer.reply(1, state)) })
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    handle({ Value: (_, state) => Effect.as(Other, DgenServer.reply(1, state)) })
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    handle({ Value: (_, state) => Effect.map(Counter, () => DgenServer.reply(1, state)) })
  })

  it("a call handler cannot require a tenant to start another transaction", () => {
    const own = Effect.orDie(Tenant.transact(Effect.void))
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    handle({ Value: (_, state) => Effect.as(own, DgenServer.reply(1, state)) })
  })

  it("a call handler cannot require a service in addition to Transaction", () => {
    const both = Effect.andThen(Transaction.get(["key"]), download)
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    handle({ Value: (_, state) => Effect.as(both, DgenServer.reply(1, state)) })
  })

  it("a call handler can require Transaction", () => {
    handle({ Value: (_, state) => Effect.as(Transaction.get(["key"]), DgenServer.reply(1, state)) })
    handle({
      Value: Effect.fnUntraced(function*(_, state) {
        yield* Transaction.set(["key"], new Uint8Array(1))
        yield* Counter.castTx("Add", { by: 1 })
        return DgenServer.reply(1, state)
      })
    })
  })

  it("a call handler cannot return a promise", () => {
    // @ts-expect-error Type 'Promise<
    handle({ Value: async (_, state) => DgenServer.reply(1, state) })
  })
})

describe("cast handlers", () => {
  it("a cast handler cannot require services", () => {
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    handle({ Add: (_, state) => Effect.as(download, DgenServer.noReply(state)) })
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    handle({ Add: (_, state) => Effect.as(scoped, DgenServer.noReply(state)) })
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    handle({ Add: (_, state) => Effect.as(Other, DgenServer.noReply(state)) })
  })
})

describe("info handlers", () => {
  it("an info handler cannot require services", () => {
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    handle({ Tick: (_, state) => Effect.as(download, DgenServer.noReply(state)) })
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    handle({ Tick: (_, state) => Effect.as(scoped, DgenServer.noReply(state)) })
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    handle({ Tick: (_, state) => Effect.as(Other, DgenServer.noReply(state)) })
  })
})

describe("handlers that return lock", () => {
  it("a handler that returns lock cannot require services", () => {
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    handle({ Import: (_, state) => Effect.as(download, DgenServer.lock(state)) })
  })
})

describe("init", () => {
  it("init cannot require services", () => {
    // @ts-expect-error "init requires a service", HttpClient, "but it runs in a transaction and can run many times
    Counter.behaviour({ handlers, init: Effect.map(download, (count) => ({ count })) })
    // @ts-expect-error "init requires a service", HttpClient, "but it runs in a transaction and can run many times
    Counter.behaviour({ handlers, init: () => Effect.map(download, (count) => ({ count })) })
    // @ts-expect-error "init requires a service", Scope, "but it runs in a transaction and can run many times
    Counter.behaviour({ handlers, init: Effect.as(scoped, { count: 0 }) })
    // @ts-expect-error init uses a client or Tenant.transact inside its transaction
    Counter.behaviour({ handlers, init: Effect.as(Other, { count: 0 }) })
    // @ts-expect-error "init requires a service", HttpClient, "but it runs in a transaction and can run many times
    Counter.behaviour({ handlers, init: ({ tuid }) => Effect.as(download, DgenServer.at(tuid, { count: 0 })) })
  })

  it("init can require Transaction", () => {
    Counter.behaviour({ handlers, init: Effect.as(Transaction.get(["key"]), { count: 0 }) })
  })
})

describe("Tenant.transact", () => {
  it("Tenant.transact rejects an effect that requires services", () => {
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    Tenant.transact(download)
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    Tenant.transact(scoped)
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    Tenant.transact(Other)
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    Tenant.transact(Effect.andThen(Transaction.get(["key"]), download))
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    Tenant.transact(Tenant.transact(Transaction.get(["key"])))
  })

  it("Tenant.transact preserves the result and errors of its body, and requires a tenant", () => {
    const run = Tenant.transact(Counter.castTx("Clear"))
    expect<Effect.Success<typeof run>>().type.toBe<void>()
    expect<Effect.Services<typeof run>>().type.toBe<Tenant.Tenant>()
    expect<DgenServer.CastTxError>().type.toBeAssignableTo<Effect.Error<typeof run>>()
  })

  it("a transaction effect cannot run outside a transaction", () => {
    // @ts-expect-error Type 'Transaction<"run it with Tenant.transact, or in a handler">' is not assignable to type 'never'
    void Effect.runPromise(Transaction.get(["key"]))
    // @ts-expect-error Type 'Transaction<"run it with Tenant.transact, or in a handler">' is not assignable to type 'never'
    void Effect.runPromise(Counter.castTx("Clear"))
    // @ts-expect-error Type 'Transaction<"run it with Tenant.transact, or in a handler">' is not assignable to type 'never'
    void Effect.runPromise(Effect.andThen(Counter.castTx("Add", { by: 1 }), Effect.void))
  })
})

describe("DgenServer.update", () => {
  it("an update function cannot require services", () => {
    const fresh = (state: State) => Effect.map(download, (count) => DgenServer.noReply({ count: state.count + count }))
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    DgenServer.update(fresh)
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    DgenServer.update((state: State) => Effect.as(scoped, DgenServer.noReply(state)))
    // @ts-expect-error a transaction body may require only Transaction: it can run many times
    DgenServer.update((state: State) => Effect.as(Other, DgenServer.noReply(state)))
  })

  it("an update function cannot require services even though its locked handler can", () => {
    Counter.layerLocked({
      // @ts-expect-error a transaction body may require only Transaction: it can run many times
      Import: () => DgenServer.update((fresh) => Effect.as(download, DgenServer.reply(1, fresh))),
      Sync: () => Effect.as(download, DgenServer.update((fresh) => DgenServer.noReply(fresh)))
    })
  })

  it("an update function can require Transaction", () => {
    Counter.layerLocked({
      Import: () => DgenServer.update((fresh) => Effect.as(Transaction.get(["key"]), DgenServer.reply(1, fresh))),
      Sync: () => DgenServer.update((fresh) => DgenServer.noReply(fresh))
    })
  })
})

describe("the compiler names the required service", () => {
  it("in a transaction, an update function and a transactional activity", () => {
    // @ts-expect-error is missing in type 'HttpClient'
    Tenant.transact(download)
    // @ts-expect-error is missing in type 'HttpClient'
    DgenServer.update((state: State) => Effect.as(download, DgenServer.noReply(state)))
    // @ts-expect-error is missing in type 'HttpClient'
    DgenWorkflow.activityTx({ name: "Download", execute: Effect.asVoid(download) })
  })

  it("in a transactional projection", () => {
    class Log extends DgenServer.Service<Log>()("Log", { state: Schema.Int, messages: {}, events: Schema.Int }) {}
    // @ts-expect-error is missing in type 'HttpClient'
    Log.layerProjectionTx("sizes", () => download)
  })
})
