/**
 * The texts that an operator may type for a date or a number in a payload. Effect decodes them with JavaScript's own parsers,
 * which accept nearly anything: "04.03.2030" is 3 April, "2030-02-31" is 3 March, a time without an offset can be in the zone of
 * whichever host handles the message, and "" is 0. The payloads of programs are encoded by their schemas, and never look like that.
 */
import * as Schema from "effect/Schema"
import type * as SchemaAST from "effect/SchemaAST"
import type { TextFilters } from "../../../base/encoding/schemaDescription.ts"
import { timeToMillis } from "../../../base/options/timeInput.ts"
import {
  DATE_SCHEMA_ID,
  DATE_TIME_UTC_SCHEMA_ID,
  DATE_TIME_ZONED_SCHEMA_ID
} from "../../../base/platform/effectInternals.ts"

/** A day, or a time with its offset. The name of a zone can follow in brackets. */
const ISO_DATE = /^(?:\d{4}|[+-]\d{6})-\d\d-\d\d(?:T\d\d:\d\d(?::\d\d(?:\.\d+)?)?(?:Z|[+-]\d\d:?\d\d)(?:\[.+\])?)?$/

const DECIMAL = /^(?:[+-]?(?:\d+(?:\.\d+)?(?:e[+-]?\d+)?|Infinity)|NaN)$/i

/** `outline` stands for the value in the form of a payload that the dashboard shows. */
const makeFilter = (isValid: (text: string) => boolean, expected: string, outline?: string): SchemaAST.Filter<string> =>
  Schema.makeFilter((text: string) => isValid(text) || `Expected ${expected}`, { outline })

const isRealDate = (text: string): boolean => ISO_DATE.test(text) && !Number.isNaN(timeToMillis(text))

const date = makeFilter(
  (text) => isRealDate(text) && !text.endsWith("]"),
  `a real date in ISO 8601, such as "2030-01-31", or with a time and its offset, such as "2030-01-31T10:00:00+01:00"`,
  `date like "2030-01-31T10:00:00+01:00"`
)

const ZONED_EXAMPLE = `"2030-01-31T10:00:00+01:00[Europe/Berlin]"`

const zonedDate = makeFilter(
  isRealDate,
  `a real time in ISO 8601 with its offset, which must fit the zone if there is one, such as ${ZONED_EXAMPLE}`,
  `date like ${ZONED_EXAMPLE}`
)

export const PAYLOAD_TEXTS: TextFilters = new Map([
  [DATE_SCHEMA_ID, date],
  [DATE_TIME_UTC_SCHEMA_ID, date],
  [DATE_TIME_ZONED_SCHEMA_ID, zonedDate],
  ["DateFromString", date],
  ["DateTimeUtcFromString", date],
  ["DateTimeZonedFromString", zonedDate],
  ["FiniteFromString", makeFilter((text) => DECIMAL.test(text), `a decimal number, such as "1234.5"`)],
  ["BigIntFromString", makeFilter((text) => /^[+-]?\d+$/.test(text), `a whole decimal number, such as "1234"`)]
])
