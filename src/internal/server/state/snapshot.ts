/**
 * Finds a change in place anywhere in a state, by comparing its encoded forms. That is the only way to look into an
 * instance of the application's own class. It costs time in proportion to the whole state, unlike `unfrozenParts.ts`.
 */
import { memoize } from "effect/Function"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import type * as Schema from "effect/Schema"
import type * as SchemaAST from "effect/SchemaAST"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"
import { getStrictCodec, tryPackValue, unpackValue } from "../../base/encoding/codec.ts"
import { declarationId, FREEZABLE_SCHEMA_IDS } from "../../base/platform/effectInternals.ts"
import { classStruct } from "./storagePlan.ts"

type StateSchema = Schema.Codec<any, any>

/** A suspended schema can build a new schema on each call, so only a limit ends the search. */
const MAX_SUSPENDS = 200

/**
 * Returns `false` if freezing protects every state of a schema. Looking at the schema once spares most servers from
 * looking at their states.
 */
export const mayHaveUnfrozenParts = memoize(({ ast: root }: StateSchema): boolean => {
  const seen = [new Set<SchemaAST.AST>(), new Set<SchemaAST.AST>()] as const
  let suspends = 0
  const mayHave = (ast: SchemaAST.AST, isInTransformation: boolean): boolean => {
    const isClass = classStruct(ast) !== undefined
    const isTransformed = isInTransformation || (ast.encoding !== undefined && !isClass)
    const visited = seen[isTransformed ? 1 : 0]
    if (visited.has(ast)) return false
    visited.add(ast)
    const inAny = (parts: ReadonlyArray<SchemaAST.AST>) => parts.some((part) => mayHave(part, isTransformed))
    switch (ast._tag) {
      case "Declaration":
        return !(isClass || FREEZABLE_SCHEMA_IDS.has(declarationId(ast))) || inAny(ast.typeParameters)
      case "Objects":
        return inAny([...ast.propertySignatures, ...ast.indexSignatures].map(({ type }) => type))
      case "Arrays":
        return inAny([...ast.elements, ...ast.rest])
      case "Union":
        return inAny(ast.types)
      case "Suspend":
        return ++suspends > MAX_SUSPENDS || inAny([ast.thunk()])
      case "Any":
      case "ObjectKeyword":
      case "Unknown":
        // The stored value is JSON, but a transformation can make anything of it.
        return isTransformed
      default:
        return false
    }
  }
  return tryOr(() => mayHave(root, false), true)
})

/** Returns the encoded form of a state, or `undefined` if the state does not match its schema. */
export const takeSnapshot = (schema: StateSchema, state: unknown): Uint8Array | undefined =>
  Result.getOrUndefined(Result.flatMap(getStrictCodec(schema).encode(state), tryPackValue))

const toData = (snapshot: Uint8Array | undefined): unknown => snapshot && Result.getOrUndefined(unpackValue(snapshot))

/** Returns the path to a value that is the same in all of `now`, and different in each of `before`. */
const findPath = (now: ReadonlyArray<unknown>, before: ReadonlyArray<unknown>): ReadonlyArray<string> | undefined => {
  const all = [...now, ...before]
  if (!all.every(Predicate.isObjectOrArray)) {
    const isSame = (value: unknown) => Object.is(value, now[0]) || [value, now[0]].every(Predicate.isObjectOrArray)
    return now.every(isSame) && !before.some(isSame) ? [] : undefined
  }
  for (const key of new Set(all.flatMap(Object.keys))) {
    const at = (values: ReadonlyArray<any>) => values.map((value) => Object.hasOwn(value, key) ? value[key] : undefined)
    const path = findPath(at(now), at(before))
    if (path !== undefined) return [key, ...path]
  }
  return undefined
}

/**
 * Returns the path to a part of a state that has changed since its snapshot, or `undefined` if none has.
 *
 * Other bytes do not prove a change: an encrypted field has a random nonce, and a signed token has the time. So the
 * snapshot is decoded and encoded again, between two encodings of the state. Only a part that those two agree on counts.
 */
export const findChange = (
  schema: StateSchema,
  state: unknown,
  snapshot: Uint8Array
): ReadonlyArray<string> | undefined => {
  const first = takeSnapshot(schema, state)
  if (first === undefined) return []
  if (Buffer.compare(first, snapshot) === 0) return undefined
  const decoded = getStrictCodec(schema).decode(toData(snapshot))
  const renewed = Result.isSuccess(decoded) ? takeSnapshot(schema, decoded.success) : undefined
  const second = takeSnapshot(schema, state)
  return findPath([first, second].map(toData), [snapshot, renewed ?? snapshot].map(toData))
}
