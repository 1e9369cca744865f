/**
 * The fields that the payload schemas of one receiver declare, and those that a stored payload has beyond them.
 * `newFields.ts` decides what becomes of such a payload.
 *
 * A set of fields is a _mask_ (`base/redaction/mask.ts`), which can describe unions and recursive schemas, and can be
 * merged and stored. It describes the object `{ [name]: payload }`, where the name is that of a message, for example.
 */
import { memoize } from "effect/Function"
import * as Predicate from "effect/Predicate"
import * as Schema from "effect/Schema"
import * as SchemaAST from "effect/SchemaAST"
import { hashString } from "../../base/encoding/hashString.ts"
import { getSchemaShape, hasUnknownFields, type Step, visitUnknownFields } from "../../base/encoding/unknownFields.ts"
import { getMask } from "../../base/redaction/deriveMask.ts"
import { formatFieldPath } from "../../base/redaction/fieldPath.ts"
import { child, type Container, isContainer, type Mask, match, UNKNOWN } from "../../base/redaction/mask.ts"
import { encodeMask } from "../../base/redaction/storedMask.ts"

type PayloadSchema = Schema.Codec<unknown, unknown>

/** A field of a stored payload that its schema does not declare. */
export interface UndeclaredField {
  /** It is empty if the whole payload is undeclared. It is valid only while the field is being tested. */
  readonly path: ReadonlyArray<Step>
  /**
   * Whether this very release may have sent the field on purpose. It is in a `Schema.Struct({})`, which accepts any
   * object, or in a payload whose schema is partial.
   */
  readonly isAccepted: boolean
}

/** Stands in for the schema of a message or an action that has no payload. */
const NO_FIELDS = Schema.Struct({}) as unknown as PayloadSchema

/** The JSON form of a schema has no secrets and no transformations, so its mask lists every stored field. */
const getJsonMask = memoize((schema: PayloadSchema): Mask =>
  getMask(Schema.make(SchemaAST.toEncoded(Schema.toCodecJson(schema).ast)))
)

const byName = (masks: Iterable<readonly [name: string, mask: Mask]>): Mask => [{
  isArray: false,
  discriminants: [],
  entries: new Map(Array.from(masks, ([name, mask]) => [name, () => mask])),
  rest: () => UNKNOWN
}]

/** A secret would hide all that other masks say about its position, so it becomes a value without fields. */
const withoutSecrets = (mask: Mask): Mask =>
  mask.map((alternative) => {
    if (isContainer(alternative)) return containerWithoutSecrets(alternative)
    return alternative === "secret" ? "string" : alternative
  })

const containerWithoutSecrets = memoize((container: Container): Container => ({
  ...container,
  entries: new Map(Array.from(container.entries, ([name, mask]) => [name, () => withoutSecrets(mask())])),
  rest: () => withoutSecrets(container.rest())
}))

/** Returns the fields that the redaction masks of a manifest show. The fields inside a secret are not among them. */
export const fieldsOfManifest = (masks: Iterable<readonly [name: string, mask: Mask]>): Mask =>
  withoutSecrets(byName(masks))

/** Returns the alternatives of `fields` that match the value at `path` of a payload. */
const matchAt = (fields: Mask, name: string, payload: unknown, path: ReadonlyArray<Step>): Mask => {
  let mask = child(fields, name)
  let data = payload
  for (const { key } of path) {
    mask = child(match(mask, data) ?? UNKNOWN, key)
    data = (data as Record<string, unknown>)[key]
  }
  return match(mask, data) ?? UNKNOWN
}

/** A test of whether `fields` has the field at `path` of a payload. */
export type FieldTest = (fields: Mask, name: string, payload: unknown, path: ReadonlyArray<Step>) => boolean

/** Tests for a field that is declared by its name. A record or an unknown value names no field. */
export const namesField: FieldTest = (fields, name, payload, path) =>
  path.length === 0
    ? child(fields, name).length > 0
    : matchAt(fields, name, payload, path.slice(0, -1)).some((one) =>
      isContainer(one) && one.entries.has(path.at(-1)!.key)
    )

/** Tests for a field that a sender could set, if only as the key of a record or as a part of an unknown value. */
export const allowsField: FieldTest = (fields, name, payload, path) => matchAt(fields, name, payload, path).length > 0

export class DeclaredFields {
  readonly #schemas: ReadonlyMap<string, PayloadSchema | undefined>
  readonly #isPartial: (schema: object) => boolean
  #mask: Mask | undefined
  #checksum: number | undefined

  /**
   * A schema is `undefined` for a message or an action that has no payload. `isPartial` says whether a schema may declare
   * only some of the fields that its own release sends.
   */
  constructor(
    schemas: Iterable<readonly [name: string, schema: Schema.Constraint | undefined]>,
    isPartial: (schema: object) => boolean = () => false
  ) {
    this.#isPartial = isPartial
    this.#schemas = new Map(schemas as Iterable<readonly [string, PayloadSchema | undefined]>)
  }

  get mask(): Mask {
    this.#mask ??= byName(Array.from(this.#schemas, ([name, schema]) => [name, schema ? getJsonMask(schema) : UNKNOWN]))
    return this.#mask
  }

  /** Identifies the schemas in every process, whatever the order of their fields. */
  get checksum(): number {
    this.#checksum ??= hashString(JSON.stringify(encodeMask(this.mask)))
    return this.#checksum
  }

  /** A quick test for all work. After `false`, `findUndeclared` finds nothing. */
  mayLackField(name: string, payload: unknown): boolean {
    if (payload === null || payload === undefined) return false
    const schema = this.#schemas.get(name)
    return schema === undefined ? this.#schemas.has(name) : hasUnknownFields(getSchemaShape(schema), payload)
  }

  /**
   * Returns the formatted path of the first undeclared field that satisfies `predicate`, or `""` for the whole payload.
   * A `null` is no field, because `undefined` is stored as `null`.
   */
  findUndeclared(name: string, payload: unknown, predicate: (field: UndeclaredField) => boolean): string | undefined {
    if (!this.mayLackField(name, payload)) return undefined
    const declared = this.#schemas.get(name)
    if (declared === undefined && !Predicate.isObject(payload)) {
      return predicate({ path: [], isAccepted: false }) ? "" : undefined
    }
    const schema = declared ?? NO_FIELDS
    let found: string | undefined
    visitUnknownFields(getSchemaShape(schema), payload, (path, value, isKept) => {
      if (found !== undefined || value === null || value === undefined) return
      const isAccepted = declared !== undefined && (isKept || this.#isPartial(declared))
      if (predicate({ path, isAccepted })) found = formatFieldPath(schema, path)
    })
    return found
  }
}
