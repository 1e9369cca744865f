// A markdown-it plugin that makes VitePress render a document as GitHub does, and maps its links to the site.
import { globSync, statSync } from "node:fs"
import { join, posix, sep } from "node:path"
import { findDocuments } from "./documents.mjs"
import { base, pagesFolder, repositoryUrl, root } from "./project.mjs"

const IMAGES = "docs/images/"

const API_NAME = /^[A-Z]\w+(?:\.\w+)?$/

const RANGE = /\([\d,.]+–[\d,.]+\)/g

/** Returns the path of the page that TypeDoc has written for a name such as `Jobs` or `DgenServer.HostOptions`. */
const findApiPage = (name, source) => {
  const [module, member] = name.split(".")
  const pattern = member === undefined ? `api/**/${module}/index.md` : `api/**/${module}/*/${member}.md`
  const [page] = globSync(pattern, { cwd: pagesFolder })
  if (page === undefined) throw new Error(`${source} links to ${name}, which is not in the API reference.`)
  return `/${page.replaceAll(sep, "/")}`
}

/**
 * Returns the target of a link in the document `source`. The path of a page or an image does not include `base`. A link
 * to a source file leads to the API reference if its `text` is the name of a module or an export.
 */
export const resolveLink = (href, source, documents, text = "") => {
  if (/^(?:[a-z]+:|[#/])/.test(href)) return href
  const [, target, hash] = /^([^#]*)(.*)$/.exec(href)
  const file = posix.join(posix.dirname(source), decodeURI(target))
  const page = documents.find((document) => document.file === file)
  if (page !== undefined) return `/${page.route}${hash}`
  const stats = statSync(join(root, file), { throwIfNoEntry: false })
  if (stats === undefined) throw new Error(`${source} links to ${href}, which does not exist.`)
  if (file === "src/index.ts") return "/api/"
  if (file.startsWith("src/") && API_NAME.test(text)) return findApiPage(text, source)
  if (stats.isFile() && file.startsWith(IMAGES)) return `/images/${file.slice(IMAGES.length)}`
  return `${repositoryUrl}/${stats.isDirectory() ? "tree" : "blob"}/main/${file}${hash}`
}

/** VitePress adds `base` to all addresses except the `href` of an HTML element. */
const resolveHtml = (html, resolve) =>
  html.replace(/\b(href|src|srcset)="([^"]+)"/g, (_, name, value) => {
    const target = resolve(value)
    return `${name}="${name === "href" ? target.replace(/^\//, base) : target}"`
  })

export const gitHubMarkdown = (md) => {
  const documents = findDocuments()
  md.core.ruler.push("github", ({ env, tokens }) => {
    const source = env.frontmatter?.source
    const resolve = (href, text) => source === undefined ? href : resolveLink(href, source, documents, text)
    const allTokens = tokens.flatMap((block) => [block, ...block.children ?? []])
    for (const [index, token] of allTokens.entries()) {
      // The words after the language are for the tests of the documentation.
      if (token.type === "fence") token.info = token.info.trim().split(" ")[0]
      if (token.type === "link_open" && token.attrGet("class") !== "header-anchor") {
        token.attrSet("href", resolve(token.attrGet("href"), allTokens[index + 1].content))
      }
      if (token.type === "image") token.attrSet("src", resolve(token.attrGet("src")))
      if (token.type.startsWith("html_")) token.content = resolveHtml(token.content, resolve)
    }
  })
  // A browser would break a range such as (572–688) after its dash.
  const renderText = md.renderer.rules.text
  md.renderer.rules.text = (...args) => renderText(...args).replace(RANGE, `<span class="range">$&</span>`)
  // Vue would evaluate `{{ ... }}`.
  for (const name of ["text", "code_inline"]) {
    const render = md.renderer.rules[name]
    md.renderer.rules[name] = (...args) => render(...args).replaceAll("{{", "{<!---->{")
  }
}
