/** Removes from a state the properties that its schema does not declare, and that a write would reject. */
import * as HashMap from "effect/HashMap"
import * as Result from "effect/Result"
import { getCodec } from "../../base/encoding/codec.ts"
import { containerOf, STRUCT } from "./containers.ts"
import { resolvePlan, type StoragePlan } from "./storagePlan.ts"

/** Skips a frozen part, which comes from the stored state. Leaves an invalid part as it is, so that the write reports it. */
export const withoutUndeclared = (plan: StoragePlan, value: unknown): unknown => {
  if (typeof value !== "object" || value === null || Object.isFrozen(value)) return value
  const target = resolvePlan(plan, value)
  switch (target.kind) {
    case "term": {
      const { decode, encode } = getCodec(target.schema)
      return Result.getOrElse(Result.flatMap(encode(value), decode), () => value)
    }
    case "assigns": {
      if (containerOf(value) !== STRUCT) return value
      const entries = Object.entries(value).flatMap(([name, part]) => {
        const entry = target.fields.get(name) ?? target.rest
        return entry === undefined ? [] : [[name, withoutUndeclared(entry.plan, part)]]
      })
      const fields = Object.setPrototypeOf(Object.fromEntries(entries), Object.getPrototypeOf(value))
      return STRUCT.withParts(fields, Object.values(fields))
    }
    case "components": {
      if (Array.isArray(value)) return value.map((item) => withoutUndeclared(target.item, item))
      if (!HashMap.isHashMap(value)) return value
      const changed = HashMap.toEntries(value).filter(([, part]) => !Object.isFrozen(part))
      return HashMap.setMany(value, changed.map((pair) => withoutUndeclared(target.item, pair) as typeof pair))
    }
  }
}
