/** Type tests for sending messages. `call` has exactly the declared success and error types, never `any`. */
import { type Effect, Schema } from "effect"
import { type BackendError, DgenServer, type StateCodec, type Tuple } from "effect-dgen"
import type * as Duration from "effect/Duration"
import { describe, expect, it } from "tstyche"
import { Counter, type Overflow, type State } from "./counter.ts"

declare const counter: Counter["Service"]

const value = counter.call("Value")
const reset = counter.call("Reset")
const increment = counter.call("Increment", { by: 1 })

describe("call", () => {
  it("call succeeds with the declared success type", () => {
    expect<Effect.Success<typeof value>>().type.toBe<number>()
    expect<Effect.Success<typeof increment>>().type.toBe<number>()
  })

  it("call succeeds with void if the message declares no success type", () => {
    expect<Effect.Success<typeof reset>>().type.toBe<void>()
  })

  it("call fails only with CallError if the message declares no error", () => {
    expect<Effect.Error<typeof value>>().type.toBe<DgenServer.CallError>()
    expect<Effect.Error<typeof reset>>().type.toBe<DgenServer.CallError>()
    expect<Effect.Error<typeof value>>().type.not.toBe<any>()
  })

  it("call fails with the declared error or CallError", () => {
    expect<Effect.Error<typeof increment>>().type.toBe<Overflow | DgenServer.CallError>()
  })

  it("call requires no services", () => {
    expect<Effect.Services<typeof value>>().type.toBe<never>()
    expect<Effect.Services<typeof reset>>().type.toBe<never>()
    expect<Effect.Services<typeof increment>>().type.toBe<never>()
  })

  it("call accepts a timeout after the payload", () => {
    counter.call("Increment", { by: 1 }, { timeout: "1 minute" })
    counter.call("Value", undefined, { timeout: 100 })
  })

  it("call accepts options as its second argument if the message has no payload", () => {
    expect(counter.call("Value", { timeout: "1 minute" })).type.toBe<typeof value>()
    counter.call("Reset", {})
    expect<typeof counter.priorityCall>().type.toBe<typeof counter.call>()
    // @ts-expect-error 'timeuot' does not exist in type
    counter.call("Value", { timeuot: "1 minute" })
    // @ts-expect-error 'timeout' does not exist in type '{ readonly by: number; }'
    counter.call("Increment", { timeout: "1 minute" })
  })

  it("call rejects invalid and unknown options", () => {
    // @ts-expect-error Type '"a while"' is not assignable to type
    counter.call("Value", undefined, { timeout: "a while" })
    // @ts-expect-error 'timeuot' does not exist in type
    counter.call("Value", undefined, { timeuot: "1 minute" })
  })

  it("call accepts only the tags of calls", () => {
    // @ts-expect-error Argument of type '"Add"' is not assignable to parameter of type '"Increment" | "Value" | "Reset" | "Import"'
    counter.call("Add", { by: 1 })
    // @ts-expect-error Argument of type '"Tick"' is not assignable to parameter of type '"Increment" | "Value" | "Reset" | "Import"'
    counter.call("Tick")
    // @ts-expect-error Argument of type '"Nothing"' is not assignable to parameter of type '"Increment" | "Value" | "Reset" | "Import"'
    counter.call("Nothing")
  })

  it("call accepts only the declared payload", () => {
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    counter.call("Increment", { by: "1" })
    // @ts-expect-error 'more' does not exist in type
    counter.call("Increment", { by: 1, more: 2 })
    // @ts-expect-error Property 'by' is missing in type '{}'
    counter.call("Increment", {})
    // @ts-expect-error Expected 2-3 arguments, but got 1
    counter.call("Increment")
    // @ts-expect-error 'by' does not exist in type 'CallOptions'
    counter.call("Value", { by: 1 })
  })

  it("call returns union types for a union of tags", () => {
    const some = counter.call(null! as "Value" | "Reset")
    expect<Effect.Success<typeof some>>().type.toBe<number | void>()
    expect<Effect.Error<typeof some>>().type.toBe<DgenServer.CallError>()
  })
})

describe("CallError", () => {
  it("CallError is the union of the documented errors", () => {
    expect<Exclude<DgenServer.CallError, BackendError.BackendError>>().type.toBe<
      | DgenServer.CallTimeout
      | DgenServer.Overloaded
      | DgenServer.DeadLettered
      | DgenServer.HandlerCrashed
      | DgenServer.InvalidOption
      | DgenServer.InvalidPayload
      | DgenServer.IdempotencyKeyReused
      | DgenServer.Locked
      | DgenServer.LockFenced
      | DgenServer.MessageExpired
      | DgenServer.MessageRemoved
      | DgenServer.PayloadTooLarge
      | DgenServer.QueueFull
      | DgenServer.ServerKilled
      | DgenServer.ServerStopped
      | DgenServer.UniqueViolation
      | DgenServer.WouldDeadlock
    >()
    expect<BackendError.BackendError>().type.toBeAssignableTo<DgenServer.CallError>()
  })

  it("CallError is discriminated by its tag", () => {
    expect<DgenServer.CallError["_tag"]>().type.not.toBeAssignableFrom<string>()
    expect<Extract<DgenServer.CallError, { readonly _tag: "DeadLettered" }>["attempts"]>().type.toBe<number>()
    expect<Extract<DgenServer.CallError, { readonly _tag: "LockFenced" }>["requeued"]>().type.toBe<boolean>()
  })
})

describe("timeToLive", () => {
  it("only messages that go through the queue accept a timeToLive", () => {
    expect(counter.call).type.toBeCallableWith("Value", { timeToLive: "1 minute" })
    expect(counter.cast).type.toBeCallableWith("Add", { by: 1 }, { timeToLive: 500 })
    expect(counter.cast).type.not.toBeCallableWith("Add", { by: 1 }, { timeToLive: "soon" })
    expect(counter.priorityCall).type.not.toBeCallableWith("Value", { timeToLive: "1 minute" })
  })
})

describe("cast", () => {
  it("cast succeeds with void and fails with CastError", () => {
    expect(counter.cast("Add", { by: 1 })).type.toBe<Effect.Effect<void, DgenServer.CastError>>()
    expect(counter.cast("Clear")).type.toBe<Effect.Effect<void, DgenServer.CastError>>()
  })

  it("cast accepts only the tags of casts", () => {
    // @ts-expect-error Argument of type '"Increment"' is not assignable to parameter of type '"Add" | "Clear" | "Sync"'
    counter.cast("Increment", { by: 1 })
    // @ts-expect-error Argument of type '"Tick"' is not assignable to parameter of type '"Add" | "Clear" | "Sync"'
    counter.cast("Tick")
    // @ts-expect-error Argument of type '"Nothing"' is not assignable to parameter of type '"Add" | "Clear" | "Sync"'
    counter.cast("Nothing")
  })

  it("cast accepts only the declared payload", () => {
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    counter.cast("Add", { by: "1" })
    // @ts-expect-error 'more' does not exist in type
    counter.cast("Add", { by: 1, more: 2 })
    // @ts-expect-error Expected 2-3 arguments, but got 1
    counter.cast("Add")
    // @ts-expect-error Argument of type '{}' is not assignable to parameter of type 'undefined'
    counter.cast("Clear", {})
    // @ts-expect-error Argument of type 'number' is not assignable to parameter of type 'string'
    counter.cast("Sync", 1)
  })
})

interface SendOptions {
  readonly idempotencyKey?: string | undefined
  readonly timeToLive?: Duration.Input | undefined
}

describe("castAll", () => {
  it("castAll accepts tuples of tag and payload", () => {
    expect(counter.castAll([["Add", { by: 1 }], ["Clear"], ["Sync", "now"]])).type.toBe<
      Effect.Effect<void, DgenServer.CastError>
    >()
    expect<Parameters<typeof counter.castAll>[0][number]>().type.toBe<
      | readonly [
        tag: "Add",
        payload: { readonly by: number },
        options?: SendOptions
      ]
      | readonly [tag: "Clear", payload?: undefined, options?: SendOptions]
      | readonly [tag: "Sync", payload: string, options?: SendOptions]
    >()
  })

  it("castAll rejects wrong payloads and tags that are not casts", () => {
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    counter.castAll([["Add", { by: "1" }]])
    // @ts-expect-error is not assignable to type
    counter.castAll([["Add"]])
    // @ts-expect-error is not assignable to type
    counter.castAll([["Clear", {}]])
    // @ts-expect-error Type '"Value"' is not assignable to type '"Add" | "Clear" | "Sync"'
    counter.castAll([["Value"]])
    // @ts-expect-error Type '"Tick"' is not assignable to type '"Add" | "Clear" | "Sync"'
    counter.castAll([["Tick"]])
  })
})

describe("out-of-band messages", () => {
  it("priorityCall has the type of call, and priorityCast fails with PriorityError", () => {
    expect<typeof counter.priorityCall>().type.toBe<typeof counter.call>()
    expect(counter.priorityCast("Add", { by: 1 })).type.toBe<Effect.Effect<void, DgenServer.PriorityError>>()
    // @ts-expect-error Argument of type '"Value"' is not assignable to parameter of type '"Add" | "Clear" | "Sync"'
    counter.priorityCast("Value")
    // @ts-expect-error Argument of type '"Add"' is not assignable to parameter of type '"Increment" | "Value" | "Reset" | "Import"'
    counter.priorityCall("Add", { by: 1 })
  })

  it("info accepts only info messages with their declared payloads", () => {
    expect(counter.info("Tick")).type.toBe<Effect.Effect<void, DgenServer.PriorityError>>()
    expect(counter.info("Note", { text: "hello" })).type.toBe<Effect.Effect<void, DgenServer.PriorityError>>()
    // @ts-expect-error Argument of type '"Value"' is not assignable to parameter of type '"Tick" | "Note"'
    counter.info("Value")
    // @ts-expect-error Argument of type '"Add"' is not assignable to parameter of type '"Tick" | "Note"'
    counter.info("Add", { by: 1 })
    // @ts-expect-error Argument of type '{}' is not assignable to parameter of type 'undefined'
    counter.info("Tick", {})
    // @ts-expect-error Expected 2 arguments, but got 1
    counter.info("Note")
    // @ts-expect-error Type 'number' is not assignable to type 'string'
    counter.info("Note", { text: 1 })
    // @ts-expect-error 'more' does not exist in type
    counter.info("Note", { text: "hello", more: 1 })
  })
})

describe("inspection and lifecycle members of a handle", () => {
  it("tuid, queueLength, locked, state, stop and kill have exact types", () => {
    expect(counter.tuid).type.toBe<Tuple.Tuple>()
    expect(counter.queueLength).type.toBe<Effect.Effect<number, BackendError.BackendError>>()
    expect(counter.locked).type.toBe<Effect.Effect<boolean, StateCodec.StateError | BackendError.BackendError>>()
    expect(counter.state).type.toBe<
      Effect.Effect<State | undefined, StateCodec.StateError | BackendError.BackendError>
    >()
    expect(counter.stop()).type.toBe<Effect.Effect<void>>()
    expect(counter.kill).type.toBe<Effect.Effect<void, BackendError.BackendError>>()
  })
})

describe("a server without messages", () => {
  class NoMessages extends DgenServer.Service<NoMessages>()("NoMessages", { state: Schema.Int, messages: {} }) {}
  const noMessages = {} as NoMessages["Service"]

  it("a server without messages or actions rejects every tag", () => {
    // @ts-expect-error Argument of type '"Value"' is not assignable to parameter of type 'never'
    noMessages.call("Value")
    // @ts-expect-error Argument of type '"Value"' is not assignable to parameter of type 'never'
    noMessages.cast("Value")
    // @ts-expect-error Argument of type '"Value"' is not assignable to parameter of type 'never'
    noMessages.info("Value")
    // @ts-expect-error Property 'action' does not exist
    NoMessages.action("Value")
  })
})

describe("idempotency keys", () => {
  it("calls and casts accept a string as idempotencyKey", () => {
    counter.call("Increment", { by: 1 }, { idempotencyKey: "order-17", timeout: "1 second" })
    counter.call("Value", { idempotencyKey: "order-17" })
    counter.cast("Add", { by: 1 }, { idempotencyKey: "order-17" })
    counter.cast("Clear", undefined, { idempotencyKey: "order-17" })
    counter.castAll([
      ["Add", { by: 1 }, { idempotencyKey: "order-17" }],
      ["Clear", undefined, {
        idempotencyKey: "order-18"
      }],
      ["Clear"]
    ])
    counter.castLater("Add", { by: 1 }, { delay: "1 minute", idempotencyKey: "order-17" })
    Counter.castTx("Add", { by: 1 }, { tuid: ["counter", 1], idempotencyKey: "order-17" })
    // @ts-expect-error Type 'number' is not assignable to type 'string'
    counter.call("Increment", { by: 1 }, { idempotencyKey: 17 })
    // @ts-expect-error 'id' does not exist in type 'SendOptions'
    counter.cast("Add", { by: 1 }, { id: "order-17" })
    // @ts-expect-error Type 'number' is not assignable to type 'string'
    counter.castAll([["Add", { by: 1 }, { idempotencyKey: 17 }]])
  })

  it("out-of-band messages and repeating timers reject idempotencyKey", () => {
    // @ts-expect-error 'idempotencyKey' does not exist in type 'PriorityCallOptions'
    counter.priorityCall("Increment", { by: 1 }, { idempotencyKey: "order-17" })
    // @ts-expect-error Expected 2 arguments, but got 3
    counter.priorityCast("Add", { by: 1 }, { idempotencyKey: "order-17" })
    // @ts-expect-error 'every' does not exist in type
    counter.castLater("Add", { by: 1 }, { every: "1 minute", idempotencyKey: "order-17" })
  })

  it("result returns an IdempotencyResult with the success and error types of the calls", () => {
    expect(counter.result("order-17")).type.toBe<
      Effect.Effect<
        DgenServer.IdempotencyResult<number | void, Overflow>,
        DgenServer.InvalidOption | BackendError.BackendError
      >
    >()
  })
})
