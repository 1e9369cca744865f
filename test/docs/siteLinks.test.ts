/** Runs the link check of the documentation site on small sites. */
import * as fs from "node:fs"
import * as path from "node:path"
import { assert, describe, it } from "vitest"
import { checkLinks } from "../../docs/site/links.mjs"
import { temporaryFolder } from "../support/temporary.ts"

const parent = temporaryFolder()

const check = (...elements: Array<string>) => {
  const folder = fs.mkdtempSync(path.join(parent, "site-"))
  fs.writeFileSync(path.join(folder, "index.html"), `<h1 id="top"></h1>${elements.join("")}`)
  fs.writeFileSync(path.join(folder, "guide.html"), `<h2 id="timers"></h2>`)
  return checkLinks({ base: "/base/", folder, publishedUrl: "https://example.com/docs/" })
}
const link = (href: string) => `<a class="link" href="${href}">text</a>`

describe("the link check of the site", () => {
  it("links to existing pages, to their anchors and to other sites pass the link check", () => {
    const hrefs = ["#top", "/base/", "./guide#timers", "https://example.com/docs/guide", "https://example.org/"]
    assert.deepStrictEqual(check(...hrefs.map(link)), [])
  })

  it("the link check reports a missing page, a missing anchor and a link without the base path", () => {
    assert.deepStrictEqual(check(...["https://example.com/docs/jobs", "/base/guide#top", "/guide"].map(link)), [
      "index.html: https://example.com/docs/jobs does not exist",
      "index.html: /base/guide#top has no such anchor",
      "index.html: /guide is outside the base path /base/"
    ])
  })

  it("the link check reports an image from another host", () => {
    assert.deepStrictEqual(check(`<img src="https://example.org/badge.svg">`), [
      "index.html: https://example.org/badge.svg is loaded from another host"
    ])
  })
})
