"""Spoils each request of a short script in turn, and checks what a stock producer then reports.

tests/clients/README.md describes the method. Start at `runner.Runner`.
"""
