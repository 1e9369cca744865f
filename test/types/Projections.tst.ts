/** Type tests for projections: their batches, and the requirements of their layers. */
import { Context, Effect, type Layer, Schema } from "effect"
import { type BackendError, DgenServer, type Tenant, Transaction } from "effect-dgen"
import { SqlClient } from "effect/sql"
import { describe, expect, it } from "tstyche"

class Chat extends DgenServer.Service<Chat>()("Chat", {
  hosted: true,
  state: Schema.Int,
  messages: { Close: DgenServer.cast() },
  events: DgenServer.versions(Schema.Int).to(Schema.String, String)
}) {}

class Search extends Context.Service<Search, { readonly index: Effect.Effect<number, Error> }>()("Search") {}

type Projection<R = never> = Layer.Layer<never, DgenServer.InvalidOption | BackendError.BackendError, Tenant.Tenant | R>

describe("projections", () => {
  it("a batch has the latest version of the events", () => {
    Chat.layerProjection("search", (batch) => {
      expect(batch).type.toBe<ReadonlyArray<DgenServer.ProjectedEvent<string>>>()
      return Effect.void
    })
  })

  it("a projection's layer requires the services of its handler, except the scope", () => {
    const handler = () => Effect.andThen(Effect.scope, Search.use(({ index }) => index))
    expect(Chat.layerProjection("search", handler)).type.toBe<Projection<Search>>()
    expect(Chat.layerProjectionSql("search", handler)).type.toBe<Projection<Search | SqlClient.SqlClient>>()
    expect(Chat.layerProjectionSql("search", () => SqlClient.SqlClient)).type.toBe<Projection<SqlClient.SqlClient>>()
  })

  it("a projection's layer also requires the services of onDelete", () => {
    const onDelete = () => Search.use(({ index }) => index)
    expect(Chat.layerProjection("search", () => Effect.void, { onDelete })).type.toBe<Projection<Search>>()
    expect(Chat.layerProjectionTx).type.not.toBeCallableWith("count", () => Effect.void, { onDelete })
  })

  it("a transactional projection may require only Transaction", () => {
    expect(Chat.layerProjectionTx("count", () => Transaction.clear(["count"]))).type.toBe<Projection>()
    // @ts-expect-error a transaction body may require only Transaction
    Chat.layerProjectionTx("count", () => Search.use(({ index }) => index))
  })
})
