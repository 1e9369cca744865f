/** Type tests for the inferred parameters and the allowed results of message handlers. */
import { Effect, Schema } from "effect"
import { DgenServer, Jobs, type Tuple } from "effect-dgen"
import { describe, expect, it } from "tstyche"
import { Counter, handle, handlers, init, Other, Overflow, type State } from "./counter.ts"

describe("handler parameter inference", () => {
  it("an arrow function handler infers its payload, state and context", () => {
    Counter.behaviour({
      init,
      handlers: {
        ...handlers,
        Increment: ({ by }, state, context) => {
          expect(by).type.toBe<number>()
          expect(state).type.toBe<State>()
          expect(context).type.toBeAssignableTo<DgenServer.HandlerContext>()
          expect(context.from.tag).type.toBe<string>()
          expect(context.from).type.toBeAssignableTo<DgenServer.From>()
          expect(context.attempt).type.toBe<number>()
          expect(context.id).type.toBe<string>()
          expect(context.tuid).type.toBe<Tuple.Tuple>()
          return DgenServer.reply(by, { count: state.count + by }, [Counter.action("Announce", { total: by })])
        },
        Tick: (payload, state, { from }) => {
          expect(payload).type.toBe<void>()
          expect(from).type.toBe<undefined>()
          return DgenServer.noReply(state)
        }
      }
    })
  })

  it("a generator handler infers its payload, state and context", () => {
    Counter.behaviour({
      init,
      handlers: {
        ...handlers,
        Increment: Effect.fnUntraced(function*({ by }, state, context) {
          expect(by).type.toBe<number>()
          expect(state).type.toBe<State>()
          expect(context).type.toBeAssignableTo<DgenServer.HandlerContext>()
          expect(context.from).type.toBeAssignableTo<DgenServer.From>()
          if (by > 1000) return yield* new Overflow({ max: 1000 })
          return DgenServer.reply(by, { count: state.count + by }, [Counter.action("Announce", { total: by })])
        }),
        Sync: Effect.fnUntraced(function*(payload, state) {
          expect(payload).type.toBe<string>()
          expect(state).type.toBe<State>()
          return yield* Effect.succeed(DgenServer.lock(state))
        }),
        Note: Effect.fnUntraced(function*({ text }, state) {
          expect(text).type.toBe<string>()
          return yield* Effect.succeed(DgenServer.noReply(state))
        })
      }
    })
  })
})

describe("valid handler results", () => {
  it("a call handler can return reply, noReply or stop", () => {
    handle({ Value: (_, state) => DgenServer.reply(state.count, state) })
    handle({ Value: (_, state) => DgenServer.noReply(state) })
    handle({ Value: (_, state) => DgenServer.stop("done", state) })
    handle({ Value: (_, state) => state.count > 1 ? DgenServer.noReply(state) : DgenServer.reply(1, state) })
    handle({
      Value: (_, state) => state.count > 1 ? Effect.succeed(DgenServer.noReply(state)) : DgenServer.stop(1, state)
    })
    handle({ Reset: () => DgenServer.reply(undefined, { count: 0 }) })
  })

  it("a cast or info handler can return noReply or stop", () => {
    handle({ Add: (_, state) => DgenServer.noReply(state, [Counter.action("Beep")]) })
    handle({ Add: (_, state) => DgenServer.stop("done", state) })
    handle({ Tick: (_, state) => DgenServer.noReply(state) })
    handle({ Tick: (_, state) => DgenServer.stop("done", state) })
  })

  it("a handler can return lock if its message has locks: true", () => {
    handle({ Import: (_, state) => DgenServer.lock(state) })
    handle({ Import: (_, state) => Effect.succeed(DgenServer.lock(state)) })
    handle({ Sync: (_, state) => state.count > 1 ? DgenServer.lock(state) : DgenServer.noReply(state) })
  })

  it("a handler can fail with the declared error", () => {
    handle({ Increment: () => Effect.fail(new Overflow({ max: 1 })) })
  })
})

describe("invalid handler results", () => {
  it("a handler cannot return a reply of the wrong type", () => {
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    handle({ Value: (_, state) => DgenServer.reply("1", state) })
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    handle({ Value: (_, state) => Effect.succeed(DgenServer.reply("1", state)) })
    // @ts-expect-error Type 'number' is not assignable to type 'void'
    handle({ Reset: (_, state) => DgenServer.reply(1, state) })
    // @ts-expect-error Type 'undefined' is not assignable to type 'number'
    handle({ Value: (_, state) => DgenServer.reply(undefined, state) })
  })

  it("a handler cannot return a state of the wrong type", () => {
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    handle({ Value: () => DgenServer.reply(1, { count: "1" }) })
    // @ts-expect-error Type '{}' is not assignable to type '{ readonly count: number; } | Terminate'
    handle({ Value: () => DgenServer.reply(1, {}) })
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    handle({ Add: () => DgenServer.noReply({ count: "1" }) })
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    handle({ Add: () => DgenServer.stop("done", { count: "1" }) })
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    handle({ Import: () => DgenServer.lock({ count: "1" }) })
  })

  it("a handler cannot return a bare state or undefined", () => {
    // @ts-expect-error a handler must return an outcome such as DgenServer.noReply(state), not the state
    handle({ Add: (_, state) => state })
    // @ts-expect-error a handler must return an outcome such as DgenServer.noReply(state), not the state
    handle({ Value: (_, state) => ({ ...state, count: 1 }) })
    // @ts-expect-error a handler must return an outcome such as DgenServer.noReply(state), not the state
    handle({ Add: (_, state) => Effect.succeed(state) })
    // @ts-expect-error Type 'undefined' is not assignable to type
    handle({ Add: () => undefined })
    // @ts-expect-error Type 'void' is not assignable to type
    handle({ Add: () => Effect.void })
  })

  it("a cast or info handler cannot return reply", () => {
    // @ts-expect-error Property '"only a call can reply: return noReply"' is missing in type 'Reply<
    handle({ Add: (_, state) => DgenServer.reply(1, state) })
    // @ts-expect-error only a call can reply: return noReply
    handle({ Add: (_, state) => Effect.succeed(DgenServer.reply(1, state)) })
    // @ts-expect-error Property '"only a call can reply: return noReply"' is missing in type 'Reply<
    handle({ Tick: (_, state) => DgenServer.reply(undefined, state) })
  })

  it("a handler cannot return lock unless its message has locks: true", () => {
    // @ts-expect-error only a message that is defined with locks: true may lock
    handle({ Value: (_, state) => DgenServer.lock(state) })
    // @ts-expect-error only a message that is defined with locks: true may lock
    handle({ Value: (_, state) => Effect.succeed(DgenServer.lock(state)) })
    // @ts-expect-error only a message that is defined with locks: true may lock
    handle({ Add: (_, state) => DgenServer.lock(state) })
    // @ts-expect-error only a message that is defined with locks: true may lock
    handle({ Tick: (_, state) => DgenServer.lock(state) })
  })

  it("only a locked handler can return update", () => {
    // @ts-expect-error only a locked handler may return update
    handle({ Add: () => DgenServer.update((fresh: State) => DgenServer.noReply(fresh)) })
  })

  it("a handler cannot fail with an undeclared error", () => {
    // @ts-expect-error the handler of Value can fail with Overflow: catch it, or declare it as the call's error
    Counter.behaviour({ init, handlers: { ...handlers, Value: () => Effect.fail(new Overflow({ max: 1 })) } })
    // @ts-expect-error the handler of Increment can fail with an error without a _tag
    Counter.behaviour({ init, handlers: { ...handlers, Increment: () => Effect.fail("overflow") } })
    const Add = () => Effect.fail(new Overflow({ max: 1 }))
    // @ts-expect-error the handler of Add can fail with Overflow: catch it, or use Effect.orDie
    Counter.behaviour({ init, handlers: { ...handlers, Add } })
    const all = { ...handlers, Add }
    // @ts-expect-error the handler of Add can fail with Overflow: catch it, or use Effect.orDie
    Counter.behaviour({ init, handlers: all })
    // @ts-expect-error Type 'Overflow' is not assignable to type
    handle({ Add })
  })

  it("a handler need not declare the errors of the library's transaction effects", () => {
    const Work = Jobs.make("work", { data: Schema.Int })
    Counter.behaviour({
      init,
      handlers: {
        ...handlers,
        Add: Effect.fn(function*({ by }, state) {
          yield* Work.add("id", by)
          yield* Work.remove("other")
          yield* Counter.castTx("Clear")
          yield* Counter.castLaterSelfTx("Clear", { every: "1 hour", id: "clear", ifExists: "ignore" })
          return DgenServer.noReply(state)
        })
      }
    })
  })

  it("a handler cannot request an action of another definition", () => {
    // @ts-expect-error Type '"Other"' is not assignable to type '"Counter"'
    handle({ Value: (_, state) => DgenServer.reply(1, state, [Other.action("Shout", { text: "hello" })]) })
    // @ts-expect-error Type '"Other"' is not assignable to type '"Counter"'
    handle({ Add: (_, state) => DgenServer.noReply(state, [Other.action("Shout", { text: "hello" })]) })
    // @ts-expect-error Type '"Other"' is not assignable to type '"Counter"'
    handle({ Add: (_, state) => DgenServer.stop("done", state, [Other.action("Shout", { text: "hello" })]) })
    const both = [Counter.action("Beep"), Other.action("Shout", { text: "hello" })]
    // @ts-expect-error Type '"Other"' is not assignable to type '"Counter"'
    handle({ Add: (_, state) => DgenServer.noReply(state, both) })
  })
})

describe("action requests", () => {
  it("action accepts only the declared payload", () => {
    expect(Counter.action("Announce", { total: 1 })).type.toBe<DgenServer.ActionRequest<"Counter">>()
    expect(Counter.action("Beep")).type.toBe<DgenServer.ActionRequest<"Counter">>()
    expect(Counter.action("Beep").server).type.toBe<"Counter">()
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    Counter.action("Announce", { total: "1" })
    // @ts-expect-error 'more' does not exist in type
    Counter.action("Announce", { total: 1, more: 2 })
    // @ts-expect-error Expected 2 arguments, but got 1
    Counter.action("Announce")
    // @ts-expect-error Argument of type '{}' is not assignable to parameter of type 'undefined'
    Counter.action("Beep", {})
  })

  it("action rejects an undeclared tag", () => {
    // @ts-expect-error Argument of type '"Shout"' is not assignable to parameter of type '"Announce" | "Beep"'
    Counter.action("Shout", { text: "hello" })
  })
})

describe("the handlers of a behaviour", () => {
  it("a behaviour requires init and a handler for every message", () => {
    const { Tick: _, ...others } = handlers
    // @ts-expect-error Property 'Tick' is missing in type
    Counter.behaviour({ init, handlers: others })
    // @ts-expect-error Property 'handlers' is missing in type
    Counter.behaviour({ init })
    // @ts-expect-error Property 'init' is missing in type
    Counter.behaviour({ handlers })
  })

  it("a behaviour rejects a handler for an undeclared message", () => {
    const unknown = () => DgenServer.noReply({ count: 0 })
    // @ts-expect-error 'Unknown' does not exist in type
    Counter.behaviour({ init, handlers: { ...handlers, Unknown: unknown } })
  })

  it("a handler must accept the declared payload", () => {
    // @ts-expect-error Property 'amount' does not exist on type '{ readonly by: number; }'
    handle({ Add: ({ amount }, state) => DgenServer.noReply({ count: state.count + amount }) })
    // @ts-expect-error Type 'number' is not assignable to type 'string'
    handle({ Add: ({ by }: { readonly by: string }, state) => DgenServer.noReply({ count: state.count + by.length }) })
  })
})

describe("init", () => {
  it("init is an effect or a function from the tuid to an effect", () => {
    expect(Counter.behaviour({ init: Effect.succeed({ count: 0 }), handlers })).type.toBe<
      DgenServer.Behaviour<Counter, never>
    >()
    expect(Counter.behaviour({ init: () => Effect.succeed({ count: 0 }), handlers })).type.toBe<
      DgenServer.Behaviour<Counter, never>
    >()
    Counter.behaviour({
      handlers,
      init: Effect.fnUntraced(function*({ tuid }) {
        expect(tuid).type.toBe<Tuple.Tuple>()
        return yield* Effect.succeed({ count: tuid.length })
      })
    })
  })

  it("init can choose the tuid with DgenServer.at", () => {
    expect(DgenServer.at(["cart", 1], { count: 0 })).type.toBeAssignableTo<DgenServer.At<State>>()
    Counter.behaviour({ handlers, init: Effect.succeed(DgenServer.at(["cart", 1], { count: 0 })) })
    Counter.behaviour({ handlers, init: ({ tuid }) => Effect.succeed(DgenServer.at([...tuid, 1], { count: 0 })) })
    // @ts-expect-error Argument of type 'string' is not assignable to parameter of type 'Tuple'
    Counter.behaviour({ handlers, init: Effect.succeed(DgenServer.at("cart", { count: 0 })) })
  })

  it("the error of init appears in the Behaviour type", () => {
    expect(Counter.behaviour({ init: Effect.fail(new Overflow({ max: 1 })), handlers })).type.toBe<
      DgenServer.Behaviour<Counter, Overflow>
    >()
  })

  it("init must return the declared state type", () => {
    // @ts-expect-error init returns a state whose property count is missing or of the wrong type
    Counter.behaviour({ handlers, init: Effect.succeed({ count: "0" }) })
    // @ts-expect-error init returns a state whose property count is missing or of the wrong type
    Counter.behaviour({ handlers, init: () => Effect.succeed({ count: "0" }) })
    // @ts-expect-error init returns a state whose property count is missing or of the wrong type
    Counter.behaviour({ handlers, init: Effect.succeed(DgenServer.at(["cart"], { count: "0" })) })
    // @ts-expect-error init is not an Effect
    Counter.behaviour({ handlers, init: { count: 0 } })
  })
})
