/** Type tests for the helper types of a definition, and for `From` values that are typed by their call. */
import { Effect, Exit, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { describe, expect, it } from "tstyche"
import type { Counter, Overflow, State } from "./counter.ts"

describe("helper types of a definition", () => {
  it("State extracts the state type", () => {
    expect<DgenServer.State<typeof Counter>>().type.toBe<State>()
  })

  it("Payload extracts the payload type of a message, or void if it has none", () => {
    expect<DgenServer.Payload<typeof Counter, "Increment">>().type.toBe<{ readonly by: number }>()
    expect<DgenServer.Payload<typeof Counter, "Sync">>().type.toBe<string>()
    expect<DgenServer.Payload<typeof Counter, "Note">>().type.toBe<{ readonly text: string }>()
    expect<DgenServer.Payload<typeof Counter, "Value">>().type.toBe<void>()
  })

  it("Success and Error extract the result types of a call", () => {
    expect<DgenServer.Success<typeof Counter, "Increment">>().type.toBe<number>()
    expect<DgenServer.Success<typeof Counter, "Reset">>().type.toBe<void>()
    expect<DgenServer.Error<typeof Counter, "Increment">>().type.toBe<Overflow>()
    expect<DgenServer.Error<typeof Counter, "Value">>().type.toBe<never>()
  })

  it("ActionPayload extracts the payload type of an action", () => {
    expect<DgenServer.ActionPayload<typeof Counter, "Announce">>().type.toBe<{ readonly total: number }>()
    expect<DgenServer.ActionPayload<typeof Counter, "Beep">>().type.toBe<void>()
  })

  it("Payload rejects an unknown tag, and Success rejects a cast", () => {
    // @ts-expect-error Type '"Nothing"' does not satisfy the constraint
    expect<DgenServer.Payload<typeof Counter, "Nothing">>().type.toBe<never>()
    // @ts-expect-error Type '"Add"' does not satisfy the constraint
    expect<DgenServer.Success<typeof Counter, "Add">>().type.toBe<never>()
  })
})

const Wait = DgenServer.call({ success: Schema.String })
const Take = DgenServer.call({ success: Schema.Int, error: Schema.Boolean })

class Latch extends DgenServer.Service<Latch>()("Latch", {
  state: Schema.Struct({ waiting: Schema.Array(DgenServer.fromOf(Wait)), any: Schema.optionalKey(DgenServer.From) }),
  messages: { Wait, Take, Open: DgenServer.cast() }
}) {}

describe("From", () => {
  it("a state field declared with fromOf accepts only callers of that call", () => {
    // @ts-expect-error the handler of Take returns a state whose property waiting
    Latch.behaviour({
      init: Effect.succeed({ waiting: [] }),
      handlers: {
        Wait: (_, state, { from }) => {
          expect(from).type.toBe<DgenServer.From<typeof Wait>>()
          return DgenServer.noReply({ ...state, waiting: [...state.waiting, from] })
        },
        Take: (_, state, { from }) => DgenServer.noReply({ ...state, waiting: [...state.waiting, from] }),
        Open: (_, state, { from }) => {
          expect(from).type.toBe<undefined>()
          return DgenServer.noReply(state)
        }
      }
    })
  })

  it("an untyped From accepts the caller of any call", () => {
    const take = (
      _: void,
      state: DgenServer.State<typeof Latch>,
      { from }: DgenServer.HandlerContext<DgenServer.From>
    ) => DgenServer.noReply({ ...state, any: from })
    Latch.behaviour({
      init: Effect.succeed({ waiting: [] }),
      handlers: { Wait: take, Take: take, Open: (_, state) => DgenServer.noReply(state) }
    })
  })

  it("replyTo with a typed From accepts only the replies of that call", () => {
    const waits = {} as DgenServer.From<typeof Wait>
    Latch.replyTo(waits, Exit.succeed("opened"))
    Latch.replyTo(waits, Exit.die("broken"))
    // @ts-expect-error Type 'number' is not assignable to type 'string'
    Latch.replyTo(waits, Exit.succeed(1))
    // @ts-expect-error Type 'boolean' is not assignable to type 'never'
    Latch.replyTo(waits, Exit.fail(true))
    const takes = {} as DgenServer.From<typeof Take>
    Latch.replyTo(takes, Exit.succeed(1))
    Latch.replyTo(takes, Exit.fail(true))
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    Latch.replyTo(takes, Exit.succeed("opened"))
  })

  it("replyTo with an untyped From accepts the reply of any call", () => {
    const some = {} as DgenServer.From
    Latch.replyTo(some, Exit.succeed("opened"))
    Latch.replyTo(some, Exit.succeed(1))
    Latch.replyTo(some, Exit.fail(false))
    // @ts-expect-error Type 'null' is not assignable to type
    Latch.replyTo(some, Exit.succeed(null))
  })

  it("fromOf accepts only a call", () => {
    // @ts-expect-error is not assignable to parameter of type 'Call<
    DgenServer.fromOf(DgenServer.cast())
  })
})
