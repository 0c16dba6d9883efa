"""The client API for shared documents, which several clients can edit at once, even offline.

`Client.doc` opens a document and returns a `Doc`. This package also has the errors for saving
documents, and the resolvers that choose between conflicting values.
"""
