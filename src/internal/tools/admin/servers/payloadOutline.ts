/**
 * Writes the form of a message's payload for an operator who types it as JSON, such as `{ "sku": string, "count"?: number }`.
 * Tools do not have the definition's schemas, so the form comes from their stored descriptions.
 */
import * as Schema from "effect/Schema"
import * as SchemaAST from "effect/SchemaAST"
import { tryOr } from "../../../base/diagnostics/safeInspection.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { reviveSchema } from "../../../base/encoding/schemaDescription.ts"
import { PAYLOAD_TEXTS } from "./payloadTexts.ts"

/** A schema can be recursive, so deeper parts are left out. */
const MAX_DEPTH = 4

const MAX_CHARS = 2_000

/** JSON has no numbers for these, so the JSON form of `Schema.Number` also accepts them as strings. */
const NOT_FINITE = /^"(?:NaN|-?Infinity)"$/

const alternatives = (ast: SchemaAST.AST, depth: number): ReadonlyArray<string> =>
  ast._tag === "Union" ? ast.types.flatMap((type) => alternatives(type, depth)) : [outline(ast, depth)]

const outline = (ast: SchemaAST.AST, depth: number): string => {
  if (depth > MAX_DEPTH) return "…"
  const part = (child: SchemaAST.AST) => outline(child, depth + 1)
  const mark = (child: SchemaAST.AST) => SchemaAST.isOptional(child) ? "?" : ""
  switch (ast._tag) {
    case "Objects": {
      const fields = ast.propertySignatures.map(({ name, type }) =>
        `${JSON.stringify(name)}${mark(type)}: ${part(type)}`
      )
      const others = ast.indexSignatures.map(({ type }) => `any key: ${part(type)}`)
      return `{ ${[...fields, ...others].join(", ")} }`
    }
    case "Arrays":
      return `[${
        [...ast.elements.map((type) => part(type) + mark(type)), ...ast.rest.map((type) => `${part(type)}, …`)].join(
          ", "
        )
      }]`
    case "Union": {
      const members = new Set(alternatives(ast, depth))
      return [...members].filter((member) => !(members.has("number") && NOT_FINITE.test(member))).join(" | ")
    }
    case "Suspend":
      return part(ast.thunk())
    case "Literal":
      return JSON.stringify(ast.literal)
    case "Enum":
      return ast.enums.map(([, value]) => JSON.stringify(value)).join(" | ")
    case "TemplateLiteral":
      return "string"
    case "String":
      return String(ast.checks?.map(({ annotations }) => annotations?.["outline"]).find(Boolean) ?? "string")
    case "Number":
    case "Boolean":
    case "Null":
      return ast._tag.toLowerCase()
    default:
      return "any value"
  }
}

/** Returns `undefined` if the description cannot be used. */
export const outlinePayload = (description: Uint8Array): string | undefined =>
  tryOr(
    () =>
      sanitizeText(
        outline(SchemaAST.toEncoded(Schema.toCodecJson(reviveSchema(description, PAYLOAD_TEXTS)).ast), 0),
        MAX_CHARS
      ),
    undefined
  )
