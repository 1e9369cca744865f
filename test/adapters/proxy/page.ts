/** The script of the browser test's page. It creates a client from the RPC group that the server also uses. */
import * as Effect from "effect/Effect"
import * as FetchHttpClient from "effect/http/FetchHttpClient"
import * as Layer from "effect/Layer"
import * as RpcClient from "effect/rpc/RpcClient"
import * as RpcSerialization from "effect/rpc/RpcSerialization"
import { PublicAccountRpcs } from "./protocols.ts"

const program = Effect.gen(function*() {
  const client = yield* RpcClient.make(PublicAccountRpcs)
  yield* client["Account.Put"]({ tuid: "browser", payload: { note: "from a page" } })
  const withdrawn = yield* client["Account.Withdraw"]({ tuid: "browser", payload: { amount: 30 } })
  const error = yield* Effect.flip(client["Account.Withdraw"]({ tuid: "browser", payload: { amount: 1_000 } }))
  return {
    notes: yield* client["Account.Notes"]({ tuid: "browser" }),
    balance: withdrawn.balance,
    error: { tag: error._tag, balance: error._tag === "Overdrawn" ? error.balance : undefined }
  }
}).pipe(
  Effect.scoped,
  Effect.provide(
    RpcClient.layerProtocolHttp({ url: "/public" }).pipe(
      Layer.provide([FetchHttpClient.layer, RpcSerialization.layerNdjson])
    )
  )
)

Object.assign(globalThis, { result: Effect.runPromise(program) })
