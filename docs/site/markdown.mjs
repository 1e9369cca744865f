// A markdown-it plugin that makes VitePress render a document as GitHub does, and maps its links to the site.
import { statSync } from "node:fs"
import { join, posix } from "node:path"
import { findDocuments } from "./documents.mjs"
import { base, publishedUrl, repositoryUrl, root } from "./project.mjs"

const IMAGES = "docs/images/"

/** Returns the target of a link in the document `source`. The path of a page or an image does not include `base`. */
export const resolveLink = (href, source, documents) => {
  if (href.startsWith(publishedUrl)) return `/${href.slice(publishedUrl.length)}`
  if (/^(?:[a-z]+:|[#/])/.test(href)) return href
  const [, target, hash] = /^([^#]*)(.*)$/.exec(href)
  const file = posix.join(posix.dirname(source), decodeURI(target))
  const page = documents.find((document) => document.file === file)
  if (page !== undefined) return `/${page.route}${hash}`
  const stats = statSync(join(root, file), { throwIfNoEntry: false })
  if (stats === undefined) throw new Error(`${source} links to ${href}, which does not exist.`)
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
    const resolve = (href) => source === undefined ? href : resolveLink(href, source, documents)
    for (const token of tokens.flatMap((block) => [block, ...block.children ?? []])) {
      // The words after the language are for the tests of the documentation.
      if (token.type === "fence") token.info = token.info.trim().split(" ")[0]
      if (token.type === "link_open" && token.attrGet("class") !== "header-anchor") {
        token.attrSet("href", resolve(token.attrGet("href")))
      }
      if (token.type === "image") token.attrSet("src", resolve(token.attrGet("src")))
      if (token.type.startsWith("html_")) token.content = resolveHtml(token.content, resolve)
    }
  })
  // Vue would evaluate `{{ ... }}`.
  for (const name of ["text", "code_inline"]) {
    const render = md.renderer.rules[name]
    md.renderer.rules[name] = (...args) => render(...args).replaceAll("{{", "{<!---->{")
  }
}
