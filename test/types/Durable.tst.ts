/** Type tests for durable actions: their definitions, handlers and admin operations. */
import { Effect, type Layer, type Result, Schedule, Schema } from "effect"
import { Admin, type BackendError, DgenServer, type Tenant, type Transaction } from "effect-dgen"
import { describe, expect, it } from "tstyche"
import type { DurableCounts } from "../../src/internal/server/features/outbox/admin.ts"
import { mail, Other } from "./counter.ts"

class Shop extends DgenServer.Service<Shop>()("Shop", {
  state: Schema.Int,
  hosted: true,
  messages: { Buy: DgenServer.call({ success: Schema.Int }) },
  actions: {
    Charge: DgenServer.durable({ payload: { cents: Schema.Int }, retry: Schedule.recurs(3), maxAttempts: 4 }),
    Wake: DgenServer.durable({ leaseTimeout: "1 minute" }),
    Note: DgenServer.durable({ payload: Schema.NumberFromString }),
    Tell: { text: Schema.String }
  }
}) {}

const handlers = {
  Charge: () => Effect.void,
  Wake: () => Effect.void,
  Note: () => Effect.void,
  Tell: () => Effect.void
}

describe("durable", () => {
  it("durable accepts a payload schema and retry options", () => {
    expect(DgenServer.durable()).type.toBe<DgenServer.Durable<undefined>>()
    expect(DgenServer.durable({ payload: Schema.Int })).type.toBe<DgenServer.Durable<Schema.Int>>()
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    DgenServer.durable({ maxAttempts: "3" })
    // @ts-expect-error 'retries' does not exist in type
    DgenServer.durable({ retries: 3 })
    // @ts-expect-error Type 'number' is not assignable to type
    DgenServer.durable({ payload: 1 })
  })

  it("a durable action is requested like any other action", () => {
    expect(Shop.action("Charge", { cents: 1 })).type.toBe<DgenServer.ActionRequest<"Shop">>()
    expect(Shop.action("Wake")).type.toBe<DgenServer.ActionRequest<"Shop">>()
    expect(Shop.action("Note", 1)).type.toBe<DgenServer.ActionRequest<"Shop">>()
    expect<DgenServer.ActionPayload<typeof Shop, "Charge">>().type.toBe<{ readonly cents: number }>()
    expect<DgenServer.ActionPayload<typeof Shop, "Wake">>().type.toBe<void>()
    // @ts-expect-error Type 'string' is not assignable to type 'number'
    Shop.action("Charge", { cents: "1" })
    // @ts-expect-error Expected 2 arguments, but got 1
    Shop.action("Charge")
  })
})

describe("layerActions", () => {
  it("a handler receives the payload and a context, which has the state only for an ordinary action", () => {
    Shop.layerActions({
      ...handlers,
      Charge: ({ cents }, context) => {
        expect(cents).type.toBe<number>()
        expect(context).type.toBe<DgenServer.DurableContext>()
        return Effect.void
      },
      Tell: ({ text }, context) => {
        expect(text).type.toBe<string>()
        expect(context.state).type.toBe<number>()
        expect(context).type.toBe<DgenServer.ActionContext<number>>()
        return Effect.void
      }
    })
  })

  it("only the handlers of durable actions can fail", () => {
    const layer = Shop.layerActions({ ...handlers, Charge: () => Effect.fail("declined"), Wake: () => mail })
    expect<Layer.Services<typeof layer>>().type.toBe<Effect.Services<typeof mail>>()
    expect<Layer.Error<typeof layer>>().type.toBe<never>()
    // @ts-expect-error the action Tell can fail with an error without a _tag
    Shop.layerActions({ ...handlers, Tell: () => Effect.fail("declined") })
    // @ts-expect-error Property 'Wake' is missing in type
    Shop.layerActions({ Charge: handlers.Charge, Note: handlers.Note, Tell: handlers.Tell })
  })
})

describe("layerDurable and Admin.durableActions", () => {
  it("layerDurable and Admin.durableActions require a definition with a durable action", () => {
    expect(Shop.layerDurable()).type.toBe<
      Layer.Layer<never, DgenServer.InvalidOption, Tenant.Tenant | DgenServer.ActionsOf<"Shop">>
    >()
    expect(Admin.durableActions.counts(Shop)).type.toBe<
      Effect.Effect<DurableCounts, DgenServer.InvalidOption, Transaction.Transaction>
    >()
    expect(Admin.durableActions.requeue(Shop, "id")).type.toBe<
      Effect.Effect<void, DgenServer.InvalidOption | Admin.NameNotFound, Transaction.Transaction>
    >()
    expect(Admin.durableActions.removeAll(Shop, { limit: 7 })).type.toBe<
      Effect.Effect<number, DgenServer.InvalidOption | BackendError.BackendError, Tenant.Tenant>
    >()
    // @ts-expect-error declare an action with DgenServer.durable
    Admin.durableActions.counts(Other)
    expect(Other).type.not.toHaveProperty("layerDurable")
  })

  it("Admin.durableActions.list narrows the payload by tag", () => {
    Effect.map(Admin.durableActions.list(Shop, { state: "dead", limit: 10 }), ({ cursor, items: [action] }) => {
      expect(cursor).type.toBe<string | undefined>()
      if (action?.tag === "Charge") {
        expect(action.payload).type.toBe<Result.Result<{ readonly cents: number }, DgenServer.InvalidPayload>>()
      }
      expect(action!.tag).type.toBe<"Charge" | "Wake" | "Note">()
    })
    // @ts-expect-error Type '"lost"' is not assignable to type
    Admin.durableActions.list(Shop, { state: "lost" })
  })
})
