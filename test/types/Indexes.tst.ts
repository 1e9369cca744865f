/** Type tests for secondary indexes. */
import { Effect, Schema, type Stream } from "effect"
import { type BackendError, DgenServer, Protocol, type Tenant, type Transaction, type Tuple } from "effect-dgen"
import { describe, expect, test } from "tstyche"

const State = Schema.Struct({
  phase: Schema.Literals(["open", "waiting"]),
  customer: Schema.String,
  since: Schema.Number,
  email: Schema.String
})

const messages = { Count: DgenServer.call({ success: Schema.Int }) }

class Chat extends DgenServer.Service<Chat>()("Chat", {
  hosted: true,
  state: State,
  messages,
  indexes: {
    waiting: DgenServer.index((state) => state.phase === "waiting" ? [[state.customer, state.since]] : []),
    email: DgenServer.index((state, { tuid }) => [[...tuid.slice(0, 1), state.email]], { unique: true, version: 1 })
  }
}) {}

class Plain extends DgenServer.Service<Plain>()("Plain", { hosted: true, state: State, messages }) {}

type Page = DgenServer.Page<DgenServer.IndexEntry>

describe("the indexes option", () => {
  test("an index function receives the state, wherever the option is and however the definition is written", () => {
    DgenServer.Service<Chat>()("Chat", {
      indexes: {
        first: DgenServer.index((state) => {
          expect(state).type.toBe<typeof State.Type>()
          return []
        })
      },
      hosted: true,
      state: State,
      messages: { Add: DgenServer.cast({ payload: { by: Schema.Int } }) }
    })
    DgenServer.Service<Chat>()(Protocol.make("Chat", { messages }), {
      hosted: true,
      state: DgenServer.versions(Schema.String).to(Schema.Struct({ text: Schema.String }), (text) => ({ text })),
      indexes: {
        text: DgenServer.index((state) => {
          expect(state).type.toBe<{ readonly text: string }>()
          return [[state.text]]
        })
      }
    })
  })

  test("an index of another state, a bare function and a key that is not a tuple are rejected", () => {
    const define = DgenServer.Service<Chat>()
    const other = DgenServer.index((state: { readonly missing: string }) => [[state.missing]])
    expect(define).type.not.toBeCallableWith("Chat", { hosted: true, state: State, messages, indexes: { other } })
    expect(define).type.not.toBeCallableWith("Chat", { hosted: true, state: State, messages, indexes: { a: () => [] } })
    expect(DgenServer.index).type.not.toBeCallableWith((state: string) => [state])
    expect(DgenServer.index).type.not.toBeCallableWith((state: Date) => [[state]])
  })
})

describe("reading an index", () => {
  test("find accepts only declared indexes", () => {
    expect(Chat.find).type.not.toBeCallableWith("emial")
    expect(Plain).type.not.toHaveProperty("find")
  })

  test("find is a transaction effect that returns a page", () => {
    expect(Chat.find("waiting", { prefix: ["ada"], from: ["ada", 1], reverse: true, limit: 10 })).type.toBe<
      Effect.Effect<Page, DgenServer.IndexNotReady | DgenServer.InvalidOption, Transaction.Transaction>
    >()
  })

  test("findAll and listAll are streams that need a tenant", () => {
    type Failure = DgenServer.InvalidOption | BackendError.BackendError
    expect(Chat.findAll("email")).type.toBe<
      Stream.Stream<DgenServer.IndexEntry, DgenServer.IndexNotReady | Failure, Tenant.Tenant>
    >()
    expect(Plain.listAll()).type.toBe<Stream.Stream<Tuple.Tuple, Failure, Tenant.Tenant>>()
  })

  test("a handler need not catch IndexNotReady, and a caller can catch UniqueViolation", () => {
    Chat.behaviour({
      init: Effect.succeed({ phase: "open", customer: "", since: 0, email: "" }),
      handlers: {
        Count: (_, state) => Effect.map(Chat.find("waiting"), ({ items }) => DgenServer.reply(items.length, state))
      }
    })
    expect<DgenServer.UniqueViolation>().type.toBeAssignableTo<DgenServer.CallError>()
  })
})
