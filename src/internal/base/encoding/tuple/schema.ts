/**
 * The schemas of the ids that the library puts into an application's messages and states. Tools show those values
 * without the application's schemas, so an id is stored as the JSON that its author wrote, such as `["shop", 7]`. An
 * element that JSON cannot represent is stored as `{ text }`, in the syntax of `syntax.ts`.
 */
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as SchemaGetter from "effect/SchemaGetter"
import * as Tuple from "../../../../Tuple.ts"
import { elementToJson, parseElement } from "./syntax.ts"

const isElement = (value: unknown): value is Tuple.Element =>
  Result.isSuccess(Tuple.packResult([value as Tuple.Element]))

/** Reverses `elementToJson`. A part that it cannot have written stays as it is, and so is not an element. */
const fromJson = (json: unknown): unknown => {
  if (Array.isArray(json)) return json.map(fromJson)
  return Predicate.hasProperty(json, "text") ? Result.getOrElse(parseElement(json.text as string), () => json) : json
}

/** Equal elements, such as `7` and `7n`, have the same JSON. */
const toJson = (element: Tuple.Element) => elementToJson(Tuple.unpack(Tuple.pack([element]))[0]!) as Schema.Json

const asJson = <A extends Tuple.Element>(is: (value: unknown) => value is A, expected: string) =>
  Schema.Json.pipe(Schema.decodeTo(Schema.declare(is, { expected }), {
    decode: SchemaGetter.transform((json) => fromJson(json) as A),
    encode: SchemaGetter.transform(toJson)
  }))

export const ElementSchema = asJson(isElement, "a tuple element")

export const TupleSchema = asJson((value): value is Tuple.Tuple => Array.isArray(value) && isElement(value), "a tuple")
