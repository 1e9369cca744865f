/**
 * The output of `servers state`, with which an operator browses a state that is too large to print at once. An object
 * or an array is a table of its entries, and any other part is printed as a value.
 */
import * as Effect from "effect/Effect"
import { execute } from "../../admin/operation/operation.ts"
import { serverOperations } from "../../admin/servers/operations.ts"
import type { StateItem } from "../../admin/servers/state.ts"
import { view } from "../commands/adminOperations.ts"
import { write, writeJson, writeNote } from "../terminal/output.ts"
import { formatValueBlock, writeTable } from "../terminal/values.ts"

const PAGE_SIZE = 200

const columns = ({ count, key, kind, value }: StateItem) => ({
  KEY: key,
  VALUE: value ?? `(${kind} with ${count!.toLocaleString("en")} entries)`
})

export const stateView = view(
  serverOperations.state,
  Effect.fnUntraced(function*(input, { json, limit: total }) {
    let { cursor } = input
    let remaining = total
    do {
      const page = yield* execute(serverOperations.state, { ...input, cursor, limit: Math.min(remaining, PAGE_SIZE) })
      if (page.value === undefined) yield* writeTable(page.items, columns, { json })
      else yield* json ? writeJson(page.value) : write(`${formatValueBlock(page.value)}\n`)
      remaining -= PAGE_SIZE
      cursor = page.cursor
    } while (cursor !== undefined && remaining > 0)
    if (json) yield* writeJson({ cursor: cursor ?? null })
    else if (cursor !== undefined) yield* writeNote(`There is more: --cursor ${cursor}`)
  })
)
