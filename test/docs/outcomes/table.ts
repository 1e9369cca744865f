/** Ties the table of outcomes in a guide to its tests, so that the table cannot get a row that no test runs. */
import { assert, it } from "vitest"
import { read } from "../documents.ts"

/** Returns the first cell of each row of the page's table whose first column is "What happens". */
const eventsOf = (page: string): ReadonlyArray<string> => {
  const tables = [...read(page).matchAll(/^\| What happens \|.*\n\| -.*\n((?:\|.*\n)+)/gm)]
  assert.lengthOf(tables, 1, `${page} must have one table with the column "What happens"`)
  return tables[0]![1]!.trimEnd().split("\n").map((row) => row.split("|")[1]!.trim())
}

/**
 * Declares the tests of a guide's table of outcomes. `rows` has the test of each row, under the text of the row's first
 * cell and in the table's order. `declare` is the function that declares one test, such as `scenario` or `itVirtual`.
 */
export const testOutcomes = <Test>(
  page: string,
  declare: (title: string, test: Test) => void,
  rows: Readonly<Record<string, NoInfer<Test>>>
): void => {
  it(`each row of the table of outcomes in ${page} has a test`, () => {
    assert.deepStrictEqual(eventsOf(page), Object.keys(rows))
  })
  for (const [event, test] of Object.entries(rows)) declare(`${page} has the right outcome for "${event}"`, test)
}
