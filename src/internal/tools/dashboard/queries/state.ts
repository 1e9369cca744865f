/**
 * The endpoint behind the tree that shows a server's state in the dashboard. A state can have megabytes, so a response
 * has only the entries at one path. The page requests a `Large` entry when the user opens it.
 */
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import * as Admin from "../../../../Admin.ts"
import { transact } from "../../../../Tenant.ts"
import type { Value } from "../../admin/display/values.ts"
import type { StateItem, StateNode } from "../../admin/servers/state.ts"
import { badRequest, type Endpoint, parseAddress, query, type RunContext } from "../api/endpoint.ts"

/** An entry of an object or an array. `key` is `undefined` for a part that is a single value. */
export type StateEntry =
  | { readonly _tag: "Shown"; readonly key: string | undefined; readonly value: unknown }
  | { readonly _tag: "NotShown"; readonly key: string | undefined; readonly value: Value }
  | {
    readonly _tag: "Large"
    readonly key: string
    readonly kind: StateNode["kind"]
    readonly count: number | undefined
  }

export interface StatePart {
  readonly entries: ReadonlyArray<StateEntry>
  readonly cursor: string | undefined
}

const MAX_ENTRIES = 50

const decodePath = Schema.decodeUnknownEffect(Schema.fromJsonString(Schema.Array(Schema.String)))

const toEntry = (key: string | undefined, value: Value): StateEntry =>
  value._tag === "Shown"
    ? { _tag: "Shown", key, value: value.value }
    : { _tag: "NotShown", key, value }

const nodeToEntry = ({ count, key, kind, value }: StateItem): StateEntry => {
  const isTruncated = value?._tag === "Shown" && value.isTruncated
  if (value === undefined || isTruncated) return { _tag: "Large", key, kind, count }
  return toEntry(key, value)
}

export const endpoints: ReadonlyArray<Endpoint> = [
  query(
    "state",
    Effect.fnUntraced(function*(params) {
      const { definition, tuid } = yield* parseAddress(params)
      const path = yield* Effect.mapError(
        decodePath(params.path ?? "[]"),
        () => badRequest(`"path" must be a JSON array of strings.`)
      )
      const options = { path, cursor: params.cursor, limit: MAX_ENTRIES }
      return ({ values }: RunContext) =>
        Effect.map(
          transact(Admin.servers.state(definition, tuid, { ...options, values })),
          (part): StatePart => ({
            entries: part.value === undefined
              ? part.items.map(nodeToEntry)
              : [toEntry(undefined, part.value)],
            cursor: part.cursor
          })
        )
    })
  )
]
